// Key-value namespaces and their entries.
import { api, type Params } from "../api/client";
import { Action, Modal } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { KeyedList, useRows } from "../components/keyed";
import { Empty, Facts, Loaded, Page } from "../components/layout";
import { Payload, Preview } from "../components/payload";
import type { Column } from "../components/table";
import { Code, Link, Time } from "../components/text";
import { DeleteEntry, PutEntry, type Entry } from "../dialogs/kv";
import { bytes, count } from "../format";
import { here, links, navigate, params } from "../router";
import { usePermissions } from "../session";

const NAMESPACES: Column<{ namespace: string; keys: number; bytes: number }>[] = [
  { title: "Namespace", cell: (row) => <Link href={links.keys(row.namespace)} text={row.namespace} /> },
  { title: "Keys", right: true, cell: (row) => count(row.keys) },
  { title: "Memory", right: true, cell: (row) => bytes(row.bytes) },
];

const ENTRIES: Column<Entry>[] = [
  { title: "Key", cell: (row) => <Link href={here({ key: row.key })} text={row.key} /> },
  { title: "Value", cell: (row) => <Preview source={row.source} /> },
  { title: "Updated", right: true, cell: (row) => <Time value={row.updatedAt} /> },
  { title: "Expires", right: true, cell: (row) => (row.expiresAt ? <Time value={row.expiresAt} /> : "Never") },
];

const entries = (filter: Params) => ({ url: api(["resources", "kv", "list"]), field: "rows", post: true, filter });

function Details({ namespace, entry }: { namespace: string; entry: Entry }) {
  const can = usePermissions();
  return (
    <div class="split">
      <Payload source={entry.source} />
      <div>
        <Facts
          of={{
            Key: <Code value={entry.key} />,
            Version: entry.version,
            Updated: <Time value={entry.updatedAt} utc />,
            Expires: entry.expiresAt ? <Time value={entry.expiresAt} utc /> : "Never",
          }}
        />
        {can.write && (
          <div class="actions">
            <Action label="Edit">
              <PutEntry namespace={namespace} entry={entry} />
            </Action>
            <Action label="Delete key" kind="danger">
              <DeleteEntry namespace={namespace} entry={entry} />
            </Action>
          </div>
        )}
      </div>
    </div>
  );
}

function Drawer({ namespace, name }: { namespace: string; name: string }) {
  // A key sorts first among those that start with it. Unlike a path, a body can name any key.
  const page = useRows<Entry>(entries({ namespace, prefix: name, limit: 1 }));
  return (
    <Modal title="Entry" drawer onClose={() => navigate(here({ key: null }))}>
      <Loaded from={page}>
        {({ rows: [entry] }) =>
          entry?.key === name ? (
            <Details namespace={namespace} entry={entry} />
          ) : (
            <Empty title="Key not found">It may have expired or been deleted.</Empty>
          )
        }
      </Loaded>
    </Modal>
  );
}

export function KeyValue() {
  const { namespace, prefix, key } = params();
  const create = usePermissions().write && (
    <Action label="Create key" kind="primary">
      <PutEntry namespace={namespace} />
    </Action>
  );
  if (!namespace)
    return (
      <Page title="Key-value" note="State that can be committed together with acks and pushes." actions={create}>
        <KeyedList
          title="Namespaces"
          from={{ url: api(["resources", "kv", "namespaces"]), field: "namespaces" }}
          columns={NAMESPACES}
          id={(row) => row.namespace}
          empty={<Empty title="No keys">A namespace is created by its first write.</Empty>}
        />
      </Page>
    );
  return (
    <Page title={namespace} note={<a href="/kv">← All namespaces</a>} actions={create}>
      <Filters keep={{ namespace }}>
        <Field label="Key starts with" name="prefix" />
      </Filters>
      <KeyedList
        title="Keys"
        from={entries({ namespace, prefix })}
        columns={ENTRIES}
        id={(row) => row.key}
        empty={<Empty title="No keys found">Keys are case-sensitive, and expired keys are not listed.</Empty>}
      />
      {key && <Drawer namespace={namespace} name={key} />}
    </Page>
  );
}
