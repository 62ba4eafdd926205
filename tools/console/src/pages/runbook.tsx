// One section of docs/RUNBOOKS.md, which the daemon embeds. Only the Markdown that this file uses is rendered: code
// blocks, tables, lists, bold text and links. Anything else, including HTML, is shown as text.
import type { ComponentChildren } from "preact";
import { getText } from "../api/client";
import { useResource, type Resource } from "../api/resource";
import { Card, Loaded, Notice, Page } from "../components/layout";
import { Table } from "../components/table";
import { links } from "../router";

/** A code block, or lines up to an empty one or the next item of a list. */
const BLOCK = /^ *```.*\n[^]*?```|^.+(?:\n(?! *(?:\d+\.|-) ).+)*/gm;
const ITEM = /^ *(\d+\.|-) /;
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

const cellsOf = (line: string) =>
  line
    .split(/(?<!\\)\|/)
    .slice(1, -1)
    .map((cell) => cell.trim().replaceAll("\\|", "|"));

function block(text: string) {
  const lines = text.split("\n").map((line) => line.slice(text.search(/\S/)));
  const [first = "", , ...rows] = lines;
  if (first.startsWith("```")) return <pre>{lines.slice(1, -1).join("\n")}</pre>;
  if (first.startsWith("### ")) return <h2>{first.slice(4)}</h2>;
  if (ITEM.test(first)) return <p class="item">{inline(text.replace(/^ *- /, "•\u2002"))}</p>;
  if (!first.startsWith("|")) return <p>{inline(text)}</p>;
  const columns = cellsOf(first).map((title, index) => ({
    title: title.replaceAll("`", ""),
    cell: (cells: string[]) => inline(cells[index] ?? ""),
  }));
  return <Table rows={rows.map(cellsOf)} columns={columns} id={(cells) => cells} />;
}

const anchorOf = (heading: string) =>
  heading
    .toLowerCase()
    .replace(/[^\w -]/g, "")
    .replace(/^ /, "")
    .replaceAll(" ", "-");

const titleOf = (heading: string) => heading.replace(/^#+ /, "");

const Index = ({ blocks }: { blocks: string[] }) => (
  <Card title="All runbooks">
    <ul class="runbook-index">
      {blocks
        .filter((text) => text.startsWith("##"))
        .map((heading) => (
          <li>
            <a href={links.runbook(`#${anchorOf(heading)}`)}>{titleOf(heading)}</a>
          </li>
        ))}
    </ul>
  </Card>
);

/** Shows the section with its subsections. Without one, it shows the introduction and the index. */
function Section({ text, anchor }: { text: string; anchor: string }) {
  const blocks = [...(text.replaceAll("\r", "").match(BLOCK) ?? [])];
  const start = blocks.findIndex((text) => text.startsWith("#") && anchorOf(text) === anchor);
  const [heading = "", ...rest] = blocks.slice(Math.max(start, 0));
  const end = rest.findIndex((text) => text.startsWith(heading.startsWith("###") ? "##" : "## "));
  return (
    <Page
      title={titleOf(heading)}
      note={start > 0 && <a href="/runbooks">← All runbooks, and the variables in their commands</a>}
    >
      {anchor && start < 0 && <Notice tone="warn">This version has no such runbook. Choose one below.</Notice>}
      <div class="card runbook">{(end < 0 ? rest : rest.slice(0, end)).map(block)}</div>
      {start <= 0 && <Index blocks={blocks} />}
    </Page>
  );
}

/** The shell loads the text at its start, because the runbooks are needed most when the daemon is down. */
export const useRunbooks = () => useResource("/docs/RUNBOOKS.md", { load: getText, poll: false });

/** The text does not age, so it has no notice once it is loaded. */
export const Runbook = ({ anchor, source }: { anchor: string; source: Resource<string> }) => (
  <Loaded from={source.data ? { data: source.data } : source}>
    {(text) => <Section text={text} anchor={anchor} />}
  </Loaded>
);
