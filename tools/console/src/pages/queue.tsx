// One queue: its consumer groups, partitions and options.
import { api, query } from "../api/client";
import { useConsole, useResource } from "../api/resource";
import type { Partition, QueueDetail } from "../api/types";
import { Activity } from "../components/chart";
import { Action } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { groupTable } from "../components/groups";
import { Card, Empty, Loaded, Page, Stat, Tabs } from "../components/layout";
import { ProblemNotices } from "../components/problems";
import { PagedTable, Table, type Column } from "../components/table";
import { Badge, Code, CountAge, Link, PartitionLink, Time } from "../components/text";
import { DeletePartition, DeleteQueue, EditOptions, PushMessage } from "../dialogs/queue";
import { bytes, count, duration, sentence } from "../format";
import { OPTIONS, optionText } from "../options";
import { here, links, params } from "../router";
import { usePermissions } from "../session";

const TABS = { activity: "Activity", partitions: "Partitions", options: "Options" };

const size = ({ queue, evidenceBytes }: QueueDetail) =>
  bytes(queue.bytes) + (evidenceBytes ? `, and ${bytes(evidenceBytes)} of evidence` : "");

function Partitions({ detail }: { detail: QueueDetail }) {
  const columns: Column<Partition>[] = [
    {
      title: "Partition",
      cell: (row) => <PartitionLink queue={detail.queue.name} name={row.name} />,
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
          ? `the ${detail.partitions.length} with the most pending messages; look up any other by name`
          : "most pending first"
      }
    >
      <PagedTable rows={detail.partitions} columns={columns} id={(row) => row.name} empty={empty} />
    </Card>
  );
}

function Options({ detail: { queue, effectiveOptions } }: { detail: QueueDetail }) {
  const can = usePermissions();
  const preview = useResource(queue.name, {
    load: (queue, signal) =>
      query<{ forced: Record<string, string> }>(api(["configure", "preview"]), { queue }, signal),
  });
  const forced = preview.data?.forced;
  const columns: Column<string>[] = [
    { title: "Option", cell: (name) => name },
    {
      title: "Value in force",
      cell: (name) => (
        <span>
          <Code value={optionText(name, effectiveOptions[name]?.value) || "(none)"} />{" "}
          {effectiveOptions[name]?.applies === false && <Badge>No effect</Badge>}{" "}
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
      cell: (name) => {
        const note = effectiveOptions[name]?.note;
        return (
          <>
            <p class="muted">{OPTIONS[name]?.hint}</p>
            {note && <p>{sentence(note)}</p>}
          </>
        );
      },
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
        {() => <Table rows={Object.keys({ ...OPTIONS, ...effectiveOptions })} columns={columns} id={(name) => name} />}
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
              <Stat label="Pending" value={count(detail.queue.pending)} note={<CountAge of={resource} />} />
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
              <>
                <Filters keep={{ name: params().name, tab }}>
                  <Field label="Partition" name="partition" placeholder="Exact name" />
                </Filters>
                <Partitions detail={detail} />
              </>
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
