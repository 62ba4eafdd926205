// Registered stream queries, and their state by source partition.
import { api, get, see, send, withQuery, type Seen } from "../api/client";
import { useResource } from "../api/resource";
import { Action, Modal } from "../components/dialog";
import { Field, Filters, type Values } from "../components/forms";
import { KeyedList, useRows } from "../components/keyed";
import { Card, Empty, Facts, Loaded, Notice, Page, Stat } from "../components/layout";
import { Payload, Preview } from "../components/payload";
import type { Column } from "../components/table";
import { Code, Link, QueueLink, Time } from "../components/text";
import { ConfirmSeen } from "../dialogs/seen";
import { bytes, count, DASH, plural, visible } from "../format";
import { here, navigate, params } from "../router";
import { usePermissions } from "../session";

interface Stream {
  name: string;
  queryId: string;
  sourceQueue: string;
  sinkQueue: string | null;
  configHash: string;
  updatedAt: string;
}

interface Detail extends Stream {
  statePartitions: number;
  stateRows: number;
  stateBytes: number;
}

interface StateRow {
  key: string;
  source: string;
  updated_at: string;
}

const streamLink = (name: string) => withQuery("/streams", { name });

const STREAMS: Column<Stream>[] = [
  { title: "Stream", cell: (row) => <Link href={streamLink(row.name)} text={row.name} /> },
  { title: "Source", cell: (row) => <QueueLink name={row.sourceQueue} /> },
  { title: "Sink", cell: (row) => (row.sinkQueue ? <QueueLink name={row.sinkQueue} /> : DASH) },
  { title: "Registered", right: true, cell: (row) => <Time value={row.updatedAt} /> },
];

const PARTITIONS: Column<{ partition_id: string; partition: string; updated_at?: string }>[] = [
  {
    title: "Partition",
    cell: (row) => <Link href={here({ partitionId: row.partition_id, after: null })} text={row.partition} />,
  },
  { title: "Id", right: true, cell: (row) => row.partition_id },
  { title: "Updated", right: true, cell: (row) => <Time value={row.updated_at} /> },
];

const ROWS: Column<StateRow>[] = [
  { title: "Key", cell: (row) => <Link href={here({ key: row.key })} text={row.key} /> },
  { title: "Value", cell: (row) => <Preview source={row.source} /> },
  { title: "Updated", right: true, cell: (row) => <Time value={row.updated_at} /> },
];

const stateRows = (stream: Stream, prefix?: string, limit?: number) => ({
  url: "/streams/v1/state/get",
  field: "rows",
  post: true,
  filter: { query_id: stream.queryId, partition_id: params().partitionId, key_prefix: prefix, limit },
});

function Drawer({ stream, name }: { stream: Stream; name: string }) {
  const page = useRows<StateRow>(stateRows(stream, name, 1));
  return (
    <Modal title="State entry" drawer onClose={() => navigate(here({ key: null }))}>
      <Loaded from={page}>
        {({ rows: [row] }) =>
          row?.key === name ? (
            <div class="split">
              <Payload source={row.source} />
              <div>
                <Facts of={{ Key: <Code value={name} />, Updated: <Time value={row.updated_at} utc /> }} />
              </div>
            </div>
          ) : (
            <Empty title="Entry not found">Its window may have closed.</Empty>
          )
        }
      </Loaded>
    </Modal>
  );
}

function PartitionState({ stream }: { stream: Stream }) {
  const { partitionId, prefix, key } = params();
  return (
    <>
      <Filters keep={{ name: stream.name, partitionId }}>
        <Field label="Key starts with" name="prefix" />
      </Filters>
      <KeyedList
        title={`State of partition ${partitionId}`}
        from={stateRows(stream, prefix)}
        columns={ROWS}
        id={(row) => row.key}
        empty={<Empty title="No entries found" />}
      />
      {key && <Drawer stream={stream} name={key} />}
    </>
  );
}

function Summary({ stream }: { stream: Detail }) {
  return (
    <>
      <div class="stats">
        <Stat label="Partitions with state" value={count(stream.statePartitions)} />
        <Stat label="State keys" value={count(stream.stateRows)} />
        <Stat label="Memory" value={bytes(stream.stateBytes)} />
      </div>
      <Card title="Query">
        <div class="stack">
          <Facts
            of={{
              Source: <QueueLink name={stream.sourceQueue} />,
              Sink: stream.sinkQueue && <QueueLink name={stream.sinkQueue} />,
              "Query id": <Code value={stream.queryId} />,
              "Config hash": <Code value={stream.configHash} />,
            }}
          />
        </div>
      </Card>
      <KeyedList
        title="State by partition"
        from={{
          url: "/streams/v1/state/partitions",
          field: "partitions",
          post: true,
          filter: { query_id: stream.queryId },
        }}
        columns={PARTITIONS}
        id={(row) => row.partition_id}
        empty={<Empty title="No state">Windows and aggregates store their state here.</Empty>}
      />
    </>
  );
}

function DeleteStream({ stream: { name, updatedAt } }: { stream: Detail }) {
  const path = api(["streams", name]);
  const run = async ({ typed }: Values, { revision }: Seen<Detail>) => {
    if (typed !== visible(name)) throw new Error("The name does not match. Nothing was deleted.");
    await send("DELETE", path, undefined, revision);
    navigate("/streams");
    return `Deleted stream ${name}.`;
  };
  return (
    <ConfirmSeen
      title="Delete stream"
      verb="Delete"
      danger
      read={() => see<Detail>(path)}
      isShown={(current) => current.updatedAt === updatedAt}
      run={run}
    >
      {({ stateRows }) => (
        <>
          <Notice tone="warn">
            This permanently deletes <Code value={name} /> with all its state, which has{" "}
            {plural(stateRows, "state key")} now. Open windows are not emitted. Its queues and its consumer group
            remain.
          </Notice>
          <Field label="Type the stream's name to confirm" name="typed" required />
        </>
      )}
    </ConfirmSeen>
  );
}

export function StreamPage({ name }: { name: string }) {
  const can = usePermissions();
  const { partitionId } = params();
  const stream = useResource<Detail>(name, { load: (_, signal) => get(api(["streams", name]), signal) });
  return (
    <Page
      title={name}
      note={partitionId ? <a href={streamLink(name)}>← All partitions</a> : <a href="/streams">← All streams</a>}
      actions={
        can.admin &&
        stream.data && (
          <Action label="Delete stream" kind="danger">
            <DeleteStream stream={stream.data} />
          </Action>
        )
      }
    >
      <Loaded from={stream}>
        {(data) => (partitionId ? <PartitionState stream={data} /> : <Summary stream={data} />)}
      </Loaded>
    </Page>
  );
}

export const Streams = () => (
  <Page title="Streams" note="Queries run in your workers, and commit their state and output with their acks.">
    <KeyedList
      title="Registered queries"
      from={{ url: api(["streams"]), field: "streams" }}
      columns={STREAMS}
      id={(row) => row.name}
      empty={<Empty title="No streams">A worker registers its query when it starts.</Empty>}
    />
  </Page>
);
