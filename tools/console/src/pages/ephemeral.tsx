// Ephemeral queues, whose messages exist only in memory.
import { api, get, see, send, withQuery, type Seen } from "../api/client";
import { useResource } from "../api/resource";
import { Action } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { emptyPage, KeyedList, KeyPager, useRows } from "../components/keyed";
import { Card, Empty, Facts, Loaded, Page, Stat } from "../components/layout";
import { PAGE_ROWS, PagedTable, Table, type Column } from "../components/table";
import { Code, Link, State, Text } from "../components/text";
import { ConfirmSeen } from "../dialogs/seen";
import { bytes, count, groupName, plural } from "../format";
import { navigate, params } from "../router";
import { usePermissions } from "../session";

interface Queue {
  queue: string;
  tier: string;
  depth: number;
  bytes: number;
  partitions: number;
  groups: number;
  drops: { bounds: number; ttl: number; retry: number };
  options: Record<string, unknown>;
}

interface Depth {
  partitions: { partition: string; pending: number; bytes: number }[];
  groups: { group: string; pending: number; leased: number; skipped: number }[];
  nextAfter: string | null;
}

const LIST = { url: api(["ephemeral", "queues"]), field: "queues" };

const QUEUES: Column<Queue>[] = [
  { title: "Queue", cell: (row) => <Link href={withQuery("/ephemeral", { name: row.queue })} text={row.queue} /> },
  { title: "Kind", cell: (row) => <State value={row.tier} /> },
  { title: "Messages", right: true, cell: (row) => count(row.depth) },
  { title: "Dropped", right: true, cell: ({ drops }) => count(drops.bounds + drops.ttl + drops.retry) },
  { title: "Partitions", right: true, cell: (row) => count(row.partitions) },
  { title: "Groups", right: true, cell: (row) => count(row.groups) },
  { title: "Memory", right: true, cell: (row) => bytes(row.bytes) },
];

const GROUPS: Column<Depth["groups"][number]>[] = [
  { title: "Group", cell: (row) => <Text value={groupName(row.group)} /> },
  { title: "Pending", right: true, cell: (row) => count(row.pending) },
  { title: "In progress", right: true, cell: (row) => count(row.leased) },
  { title: "Skipped", right: true, cell: (row) => count(row.skipped) },
];

const PARTITIONS: Column<Depth["partitions"][number]>[] = [
  { title: "Partition", cell: (row) => <Text value={row.partition} /> },
  { title: "Pending", right: true, cell: (row) => count(row.pending) },
  { title: "Memory", right: true, cell: (row) => bytes(row.bytes) },
];

function Actions({ queue }: { queue: string }) {
  const read = () => see<{ pending: number }>(api(["ephemeral", "queues", queue, "depth"], { limit: 1 }));
  const reset = async (_: unknown, { revision }: Seen<unknown>) => {
    const { dropped } = await send<{ dropped: number }>("POST", api(["ephemeral", "reset"]), { queue }, revision);
    return `Dropped ${plural(dropped, "message")}.`;
  };
  const remove = async (_: unknown, { revision }: Seen<unknown>) => {
    await send("DELETE", api(["ephemeral", "queue", queue]), undefined, revision);
    navigate("/ephemeral");
    return `Deleted ephemeral queue ${queue}.`;
  };
  return (
    <>
      <Action label="Reset queue">
        <ConfirmSeen title="Reset ephemeral queue" verb="Reset" danger read={read} run={reset}>
          {({ pending }) => (
            <p>
              This drops the {plural(pending, "message")} and the leases of <Code value={queue} />, and keeps its
              options.
            </p>
          )}
        </ConfirmSeen>
      </Action>
      <Action label="Delete queue" kind="danger">
        <ConfirmSeen title="Delete ephemeral queue" verb="Delete" danger read={read} run={remove}>
          {({ pending }) => (
            <p>
              This deletes <Code value={queue} /> with its options and {plural(pending, "message")}.
            </p>
          )}
        </ConfirmSeen>
      </Action>
    </>
  );
}

function Details({ queue }: { queue: Queue }) {
  const { after } = params();
  const depth = useResource<Depth>(JSON.stringify([queue.queue, after]), {
    load: (_, signal) => get(api(["ephemeral", "queues", queue.queue, "depth"], { after, limit: PAGE_ROWS }), signal),
  });
  const options = Object.entries(queue.options).map(
    ([name, value]) => [name, <Code value={JSON.stringify(value)} />] as const,
  );
  return (
    <>
      <div class="stats">
        <Stat label="Messages" value={count(queue.depth)} note={bytes(queue.bytes)} />
        <Stat label="Dropped when full" value={count(queue.drops.bounds)} />
        <Stat label="Expired" value={count(queue.drops.ttl)} />
        <Stat label="Out of retries" value={count(queue.drops.retry)} />
      </div>
      <Loaded from={depth}>
        {({ groups, partitions, nextAfter }) => (
          <div class="columns">
            <Card title="Consumer groups">
              <PagedTable
                rows={groups}
                columns={GROUPS}
                id={(row) => row.group}
                empty={<Empty title="No consumers" />}
              />
            </Card>
            <Card title="Partitions">
              <Table
                rows={partitions}
                columns={PARTITIONS}
                id={(row) => row.partition}
                empty={emptyPage(<Empty title="No partitions" />)}
              />
              <KeyPager next={nextAfter ? { after: nextAfter, hasRows: true } : null} />
            </Card>
          </div>
        )}
      </Loaded>
      <Card title="Options" note={queue.tier === "declared" ? "kept across restarts" : "defaults"}>
        <div class="stack">
          <Facts of={Object.fromEntries(options)} />
        </div>
      </Card>
    </>
  );
}

export function EphemeralPage({ name }: { name: string }) {
  const can = usePermissions();
  const page = useRows<Queue>({ ...LIST, filter: { prefix: name, limit: 1 } });
  const queue = page.data?.rows.find((row) => row.queue === name);
  return (
    <Page
      title={name}
      note={<a href="/ephemeral">← All ephemeral queues</a>}
      actions={can.write && queue && <Actions queue={name} />}
    >
      <Loaded from={page}>
        {() =>
          queue ? (
            <Details queue={queue} />
          ) : (
            <Empty title="Queue not found">
              An undeclared queue is removed when it is idle or the daemon restarts.
            </Empty>
          )
        }
      </Loaded>
    </Page>
  );
}

export const EphemeralQueues = () => (
  <Page title="Ephemeral queues" note="Their messages are kept in memory only, and are lost when the daemon stops.">
    <Filters>
      <Field label="Name starts with" name="prefix" />
    </Filters>
    <KeyedList
      title="Queues in memory"
      from={{ ...LIST, filter: { prefix: params().prefix } }}
      columns={QUEUES}
      id={(row) => row.queue}
      empty={<Empty title="No ephemeral queues found">A queue is created by its first push.</Empty>}
    />
  </Page>
);
