// Changes to key-value entries. Each names the version that the user saw, so it cannot overwrite a newer write.
import { useState } from "preact/hooks";
import { api, send } from "../api/client";
import { Confirm } from "../components/dialog";
import { Field, Select, type Values } from "../components/forms";
import { Code } from "../components/text";
import { parseTyped } from "../json";
import { here, links, navigate } from "../router";

export interface Entry {
  key: string;
  /** The value's JSON text. */
  source: string;
  version: number;
  updatedAt: string;
  expiresAt: string | null;
}

const CHANGED =
  "The key has changed or expired since you opened it, so nothing was changed. Cancel, and check its current value.";

async function write(operation: string, conflict: string) {
  const { results } = await send<{ results: { applied: boolean }[] }>(
    "POST",
    api(["kv"]),
    `{"operations":[${operation}]}`,
  );
  if (!results[0]?.applied) throw new Error(conflict);
}

/** Edits `entry`, or creates a key. */
export function PutEntry({ namespace, entry }: { namespace?: string; entry?: Entry }) {
  const [lifetime, setLifetime] = useState(entry?.expiresAt ? "keep" : "forever");
  const run = async ({ ns = namespace, key = entry?.key, value = "", ttl }: Values) => {
    parseTyped("value", value);
    const expiry = { keep: { keepExpiry: true }, forever: { forever: true } }[lifetime] ?? { ttlSeconds: Number(ttl) };
    const fields = JSON.stringify({ op: "put", ns, key, expect: entry?.version ?? 0, ...expiry });
    await write(
      `{"value":${value},${fields.slice(1)}`,
      entry ? CHANGED : "This key already exists. Open it to edit it.",
    );
    navigate(entry ? here({ key: null }) : links.keys(ns));
    return `Saved ${key}.`;
  };
  return (
    <Confirm title={entry ? "Edit key" : "Create key"} verb="Save" run={run}>
      {entry ? (
        <Code value={entry.key} />
      ) : (
        <div class="field-grid">
          <Field label="Namespace" name="ns" defaultValue={namespace} required />
          <Field label="Key" name="key" required />
        </div>
      )}
      <label class="field">
        Value (JSON)
        <textarea name="value" rows={8} required spellcheck={false} defaultValue={entry?.source} />
      </label>
      <Select
        label="Expires"
        name="lifetime"
        options={{
          ...(entry?.expiresAt && { keep: "At the same time as before" }),
          forever: "Never",
          ttl: "After a time",
        }}
        onChange={setLifetime}
      />
      {lifetime === "ttl" && <Field label="Expires in (seconds)" name="ttl" pattern="[1-9][0-9]{0,14}" required />}
    </Confirm>
  );
}

export function DeleteEntry({ namespace, entry: { key, version } }: { namespace: string; entry: Entry }) {
  const run = async () => {
    await write(JSON.stringify({ op: "delete", ns: namespace, key, expect: version }), CHANGED);
    navigate(here({ key: null }));
    return `Deleted ${key}.`;
  };
  return (
    <Confirm title="Delete key" verb="Delete" danger run={run}>
      <p>
        This permanently deletes <Code value={key} />. If it marks work as done, that work can run again.
      </p>
    </Confirm>
  );
}
