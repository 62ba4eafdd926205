// One section of docs/RUNBOOKS.md, which the daemon embeds. Only the Markdown that this file uses is rendered: code
// blocks, tables, numbered steps, bold text and links. Anything else, including HTML, is shown as text.
import type { ComponentChildren } from "preact";
import { getText } from "../api/client";
import { useResource } from "../api/resource";
import { Loaded, Notice, Page } from "../components/layout";
import { links } from "../router";

/** A code block, or lines up to an empty one or the next numbered step. */
const BLOCK = /^ *```.*\n[^]*?```|^.+(?:\n(?!\d+\. ).+)*/gm;
const SPAN = /(`[^`]+`|\*\*[^*]+\*\*|\[[^\]]+\]\([^)]+\))/;

function inline(text: string): ComponentChildren {
  return text.split(SPAN).map((part, index) => {
    if (index % 2 === 0) return part;
    if (part.startsWith("`")) return <code>{part.slice(1, -1)}</code>;
    if (part.startsWith("*")) return <strong>{inline(part.slice(2, -2))}</strong>;
    const [label = "", target = ""] = part.slice(1, -1).split("](");
    if (target.startsWith("#")) return <a href={links.runbook(target)}>{inline(label)}</a>;
    // The daemon has no other page of the manual.
    return [inline(label), <small> (docs/{target})</small>];
  });
}

function row(line: string, Cell: "th" | "td") {
  const cells = line.split("|").slice(1, -1);
  return (
    <tr>
      {cells.map((cell) => (
        <Cell>{inline(cell)}</Cell>
      ))}
    </tr>
  );
}

function block(text: string) {
  const lines = text.split("\n").map((line) => line.slice(text.search(/\S/)));
  const [first = "", , ...rows] = lines;
  if (first.startsWith("```")) return <pre>{lines.slice(1, -1).join("\n")}</pre>;
  if (first.startsWith("### ")) return <h2>{first.slice(4)}</h2>;
  if (!first.startsWith("|")) return <p>{inline(text)}</p>;
  return (
    <table>
      <thead>{row(first, "th")}</thead>
      <tbody>{rows.map((line) => row(line, "td"))}</tbody>
    </table>
  );
}

const anchorOf = (heading: string) =>
  heading
    .toLowerCase()
    .replace(/[^\w -]/g, "")
    .replace(/^ /, "")
    .replaceAll(" ", "-");

/** Shows the section with its subsections. Without one, it shows the introduction and the list of problems. */
function Section({ text, anchor }: { text: string; anchor: string }) {
  const blocks = [...(text.replaceAll("\r", "").match(BLOCK) ?? [])];
  const start = blocks.findIndex((text) => text.startsWith("#") && anchorOf(text) === anchor);
  const [heading = "", ...rest] = start < 0 ? blocks.filter((text) => text !== "## Problems") : blocks.slice(start);
  const end = rest.findIndex((text) => text.startsWith(heading.startsWith("###") ? "##" : "## "));
  return (
    <Page
      title={heading.replace(/^#+ /, "")}
      note={start >= 0 && <a href="/runbooks">All runbooks, and the variables in their commands</a>}
    >
      {anchor && start < 0 && <Notice tone="warn">This version has no such runbook. Look up the problem below.</Notice>}
      <div class="card runbook">{(end < 0 ? rest : rest.slice(0, end)).map(block)}</div>
    </Page>
  );
}

export function Runbook({ anchor }: { anchor: string }) {
  const source = useResource("/docs/RUNBOOKS.md", { load: getText, poll: false });
  return <Loaded from={source}>{(text) => <Section text={text} anchor={anchor} />}</Loaded>;
}
