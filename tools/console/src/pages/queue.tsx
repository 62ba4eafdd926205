// One queue: its consumer groups, partitions and options.
import { api, query } from "../api/client";
import { useConsole, useResource } from "../api/resource";
import type { Partition, QueueDetail } from "../api/types";
import { Activity } from "../components/chart";
import { Action } from "../components/dialog";
import { groupTable } from "../components/groups";
import { Card, Empty, Loaded, Page, Stat, Tabs } from "../components/layout";
import { ProblemNotices } from "../components/problems";
import { PagedTable, Table, type Column } from "../components/table";
import { Badge, Code, countAge, Link, Time } from "../components/text";
import { DeletePartition, DeleteQueue, EditOptions, PushMessage } from "../dialogs/queue";
import { bytes, count, duration } from "../format";
import { OPTIONS, optionText } from "../options";
import { here, links, params } from "../router";
import { usePermissions } from "../session";

const TABS = { activity: "Activity", partitions: "Partitions", options: "Options" };
const UNENFORCED = ["maxSize", "retryDelay", "ttl", "priority", "minPopWaitTime"];

const size = ({ queue, evidenceBytes }: QueueDetail) =>
  bytes(queue.bytes) + (evidenceBytes ? `, and ${bytes(evidenceBytes)} of evidence` : "");

function Partitions({ detail }: { detail: QueueDetail }) {
  const columns: Column<Partition>[] = [
    {
      title: "Partition",
      cell: (row) => <Link href={links.messages({ queue: detail.queue.name, partition: row.name })} text={row.name} />,
    },
    { title: "Pending", right: true, cell: (row) => count(row.pending) },
    { title: "In progress", right: true, cell: (row) => count(row.processing) },
    { title: "Stored", right: true, cell: (row) => count(row.stored) },
    { title: "Dead letters", right: true, cell: (row) => count(row.deadLetters) },
    { title: "Oldest pending", right: true, cell: (row) => duration(row.lagSeconds) },
    { title: "Last push", right: true, cell: (row) => <Time value={row.newest} /> },
  ];
  const empty = detail.queue.partitions ? (
    <Empty title="Counting messages…" />
  ) : (
    <Empty title="No partitions">A partition is created by its first push.</Empty>
  );
  return (
    <Card
      title="Partitions"
      note={
        detail.truncated
          ? `the ${detail.partitions.length} with the most pending messages; find others by name under Messages`
          : "most pending first"
      }
    >
      <PagedTable rows={detail.partitions} columns={columns} id={(row) => row.name} empty={empty} />
    </Card>
  );
}

function Options({ detail: { queue, options } }: { detail: QueueDetail }) {
  const can = usePermissions();
  const preview = useResource(queue.name, {
    load: (queue, signal) =>
      query<{ forced: Record<string, string> }>(api(["configure", "preview"]), { queue }, signal),
  });
  const forced = preview.data?.forced;
  const columns: Column<string>[] = [
    { title: "Option", cell: (name) => name },
    {
      title: "Value",
      cell: (name) => (
        <span>
          <Code value={optionText(name, options[name])} />{" "}
          {forced?.[name] && (
            <Badge tone="info">
              Forced by <Link href="/policies" text={forced[name]} />
            </Badge>
          )}
        </span>
      ),
    },
    {
      title: "Meaning",
      cell: (name) => (
        <span class="muted">
          {UNENFORCED.includes(name) ? "Stored for compatibility; has no effect" : OPTIONS[name]?.hint}
        </span>
      ),
    },
  ];
  return (
    <Card
      title="Options"
      actions={
        can.write &&
        forced && (
          <Action label="Edit options">
            <EditOptions queue={queue.name} />
          </Action>
        )
      }
    >
      <Loaded from={preview}>
        {() => <Table rows={Object.keys({ ...OPTIONS, ...options })} columns={columns} id={(name) => name} />}
      </Loaded>
    </Card>
  );
}

export function QueuePage({ name }: { name: string }) {
  const can = usePermissions();
  const { tab = "activity" } = params();
  const resource = useConsole<QueueDetail>("queue", { queue: name });
  const actions = resource.data && (
    <>
      <a class="button" href={links.messages({ queue: name })}>
        Browse messages
      </a>
      {can.push && (
        <Action label="Push message">
          <PushMessage queue={name} />
        </Action>
      )}
      {can.admin && (
        <Action label="Delete partition" kind="danger">
          <DeletePartition queue={name} />
        </Action>
      )}
      {can.admin && (
        <Action label="Delete queue" kind="danger">
          <DeleteQueue queue={resource.data.queue} />
        </Action>
      )}
    </>
  );
  return (
    <Page title={name} note={<a href="/queues">← All queues</a>} actions={actions}>
      <Loaded from={resource}>
        {(detail) => (
          <>
            <div class="stats">
              <Stat label="Pending" value={count(detail.queue.pending)} note={countAge(detail)} />
              <Stat label="In progress" value={count(detail.queue.processing)} />
              <Stat label="Stored" value={count(detail.queue.stored)} note={size(detail)} />
              <Stat label="Partitions" value={count(detail.queue.partitions)} />
              <Stat
                label="Dead letters"
                value={count(detail.queue.deadLetters)}
                href={links.deadLetters({ queue: name })}
              />
              <Stat
                label="Indeterminate"
                value={count(detail.queue.indeterminate)}
                href={links.operations({ queue: name })}
              />
            </div>
            <ProblemNotices only={({ queue, group }) => queue === name && !group} />
            <Tabs label="Queue sections" current={tab} tabs={TABS} href={(tab) => here({ tab, offset: null })} />
            {tab === "partitions" ? (
              <Partitions detail={detail} />
            ) : tab === "options" ? (
              <Options detail={detail} />
            ) : (
              <>
                <Card title="Consumer groups">
                  <PagedTable {...groupTable} rows={detail.groups} />
                </Card>
                <Activity queue={name} />
              </>
            )}
          </>
        )}
      </Loaded>
    </Page>
  );
}
