// One consumer group in one queue: its controls, and the state of each partition.
import { api, get } from "../api/client";
import { useConsole, useResource } from "../api/resource";
import type { Cursor, Diagnosis, Group, GroupStatus, QueueDetail } from "../api/types";
import { Explanation, Reason } from "../components/delivery";
import { Action } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { Card, Empty, Loaded, Notice, Page, Stat } from "../components/layout";
import { ProblemNotices } from "../components/problems";
import { PagedTable, Table, type Column } from "../components/table";
import { countAge, Link, QueueLink, Text, Time } from "../components/text";
import { DeadLetterFirst, EditLimits, Pause, ReleaseLease, Resume, RetryNow } from "../dialogs/controls";
import { DeleteGroup, groupPath, Seek } from "../dialogs/group";
import { count, duration, groupName, limitsText } from "../format";
import { links, params } from "../router";
import { usePermissions } from "../session";

function PartitionActions(target: { group: Group; cursor: Cursor }) {
  const { group, cursor } = target;
  return (
    <div class="actions">
      {cursor.nextRetryAt && cursor.attempts > 0 && (
        <Action label="Retry now">
          <RetryNow {...target} />
        </Action>
      )}
      {cursor.leaseExpiresAt && (
        <Action label="Release lease">
          <ReleaseLease {...target} />
        </Action>
      )}
      {cursor.reason !== "caught_up" && !group.contract && (
        <Action label="Dead-letter first">
          <DeadLetterFirst {...target} />
        </Action>
      )}
      <Action label="Seek partition">
        <Seek group={group} partition={cursor.partition} />
      </Action>
    </div>
  );
}

const Restrictions = ({ status: { paused, pausedBy, pausedUntil, pauseReason, limits } }: { status: GroupStatus }) => (
  <>
    {paused && (
      <Notice tone="warn">
        <strong>Paused</strong>{" "}
        {pausedBy && (
          <>
            by <Text value={pausedBy} />
          </>
        )}{" "}
        until {pausedUntil ? <Time value={pausedUntil} /> : "it is resumed"}
        {pauseReason ? (
          <>
            : <Text value={pauseReason} />
          </>
        ) : (
          "."
        )}
      </Notice>
    )}
    {limitsText(limits) && (
      <Notice tone="info">
        <strong>Limited</strong> to {limitsText(limits)}, across all workers.
      </Notice>
    )}
  </>
);

/** One partition, which need not be among the listed ones. */
function Named({
  group,
  partition,
  listed,
  columns,
}: {
  group: Group;
  partition: string;
  listed: Cursor[];
  columns: Column<Cursor>[];
}) {
  const path = [...groupPath(group), "partitions", partition];
  const found = useResource(JSON.stringify(path), { load: (_, signal) => get<Diagnosis>(api(path), signal) });
  const counts = listed.find((row) => row.partition === partition);
  return (
    <Card title="Partitions">
      <Loaded from={found}>
        {(diagnosis) => (
          <Table rows={[{ ...counts, ...diagnosis, partition }]} columns={columns} id={() => partition} />
        )}
      </Loaded>
    </Card>
  );
}

export function GroupPage({ queue, name }: { queue: string; name: string }) {
  const can = usePermissions();
  const resource = useConsole<QueueDetail>("queue", { queue, group: name });
  const group = resource.data?.groups[0];
  const { partition } = params();
  const status = group?.status;
  const columns: Column<Cursor>[] = [
    {
      title: "Partition",
      cell: (row) => <Link href={links.messages({ queue, partition: row.partition })} text={row.partition} />,
    },
    { title: "State", cell: (row) => <Reason of={row} /> },
    { title: "Details", cell: (row) => <Explanation of={row} /> },
    { title: "Attempts", right: true, cell: (row) => count(row.attempts) },
    { title: "Next offset", right: true, cell: (row) => row.headOffset ?? row.offset },
    {
      title: "Behind",
      right: true,
      cell: (row) => (
        <span>
          {count(row.lag)}
          {row.lagSeconds != null && <span class="muted"> · {duration(row.lagSeconds)}</span>}
        </span>
      ),
    },
  ];
  if (group && can.write)
    columns.push({ title: "Actions", right: true, cell: (row) => <PartitionActions group={group} cursor={row} /> });
  const actions = group && (
    <>
      {group.contract && (
        <a class="button" href={links.operations({ queue, group: name })}>
          Indeterminate operations
        </a>
      )}
      {can.write && status && (
        <>
          {status.paused ? (
            <Action label="Resume" kind="primary">
              <Resume group={group} />
            </Action>
          ) : (
            <Action label="Pause">
              <Pause group={group} />
            </Action>
          )}
          <Action label="Limits">
            <EditLimits group={group} />
          </Action>
        </>
      )}
      {can.write && (
        <Action label="Seek">
          <Seek group={group} />
        </Action>
      )}
      {can.admin && (
        <Action label="Delete group" kind="danger">
          <DeleteGroup group={group} />
        </Action>
      )}
    </>
  );
  return (
    <Page
      title={groupName(name)}
      note={
        <>
          Consumer group of <QueueLink name={queue} />
        </>
      }
      actions={actions}
    >
      <Loaded from={resource}>
        {(detail) => (
          <>
            <div class="stats">
              <Stat label="Messages behind" value={count(group?.lag)} note={countAge(detail)} />
              <Stat label="Time behind" value={duration(group?.lagSeconds)} note="oldest unacknowledged message" />
              <Stat
                label="Partitions behind"
                value={count(group?.partitionsBehind)}
                note={`of ${count(detail.queue.partitions)}`}
              />
              <Stat
                label="Waiting workers"
                value={count(status?.waitingWorkers)}
                note={
                  status?.lastPopAt ? (
                    <>
                      last pop <Time value={status.lastPopAt} />
                    </>
                  ) : (
                    "no pop recorded"
                  )
                }
              />
              <Stat
                label="Dead letters"
                value={count(group?.deadLetters)}
                href={links.deadLetters({ queue, consumerGroup: name })}
              />
            </div>
            <ProblemNotices
              only={(it) => it.queue === queue && it.group === name && (it.severity === "critical" || !!it.partition)}
            />
            {status && <Restrictions status={status} />}
            <Filters keep={{ queue, group: name }}>
              <Field label="Partition" name="partition" placeholder="Exact name" />
            </Filters>
            {group && partition ? (
              <Named group={group} partition={partition} listed={detail.cursors} columns={columns} />
            ) : (
              <Card
                title="Partitions"
                note={
                  detail.truncated
                    ? `the ${detail.cursors.length} that are stuck or furthest behind`
                    : "stuck first, then furthest behind"
                }
              >
                <PagedTable
                  rows={detail.cursors}
                  columns={columns}
                  id={(row) => row.partition}
                  empty={
                    <Empty
                      title={
                        detail.countAgeSeconds === null
                          ? "Counting messages…"
                          : "No messages have arrived for this group"
                      }
                    />
                  }
                />
              </Card>
            )}
          </>
        )}
      </Loaded>
    </Page>
  );
}
