// Payloads, shown from their stored text so that numbers and key order are exact.
import { applyEdits, format } from "jsonc-parser";
import { useMemo, useState } from "preact/hooks";
import { visible } from "../format";
import { Notice } from "./layout";
import { Code } from "./text";

const MAX_CHARACTERS = 50_000;

export function Download({ name, text }: { name: string; text: string }) {
  const save = () => {
    const href = URL.createObjectURL(new Blob([text], { type: "application/json" }));
    Object.assign(document.createElement("a"), { href, download: name }).click();
    URL.revokeObjectURL(href);
  };
  return (
    <button type="button" onClick={save}>
      Download
    </button>
  );
}

/** Absent on plain HTTP to a remote host, where browsers offer no clipboard. */
export function Copy({ text }: { text: string }) {
  const [label, setLabel] = useState("Copy");
  const copy = () =>
    void navigator.clipboard.writeText(text).then(
      () => setLabel("Copied"),
      () => setLabel("Copy failed"),
    );
  return isSecureContext ? (
    <button type="button" onClick={copy} onBlur={() => setLabel("Copy")}>
      {label}
    </button>
  ) : null;
}

export const Preview = ({ source }: { source: string | null }) => (
  <span class="muted clamp">
    <Code value={source?.slice(0, 120) ?? "(unreadable)"} />
  </span>
);

const indent = (json: string) =>
  json.length > MAX_CHARACTERS
    ? json.slice(0, MAX_CHARACTERS)
    : applyEdits(json, format(json, undefined, { insertSpaces: true, tabSize: 2 }));

export function Payload({ source, headers }: { source: string | null; headers?: Record<string, string> | null }) {
  const text = useMemo(() => visible(indent(source?.replaceAll("\r", "") ?? "")), [source]);
  if (source === null) return <Notice tone="bad">The payload cannot be read. The daemon's log has the cause.</Notice>;
  return (
    <div class="payload">
      <pre tabIndex={0} aria-label="Payload">
        {text}
      </pre>
      {source.length > MAX_CHARACTERS && (
        <Notice tone="info">Only the beginning is shown. Download the payload to see all of it.</Notice>
      )}
      <div class="actions">
        <Copy text={source} />
        <Download name="payload.json" text={source} />
      </div>
      {headers && (
        <>
          <h3>Headers</h3>
          <pre tabIndex={0} aria-label="Headers">
            {visible(JSON.stringify(headers, null, 2))}
          </pre>
        </>
      )}
    </div>
  );
}
