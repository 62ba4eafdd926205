// One consumer group in one queue: its controls, and the state of each partition.
import { useConsole } from "../api/resource";
import type { GroupStatus, QueueDetail } from "../api/types";
import { Cursors } from "../components/cursors";
import { Action } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { Card, Empty, Loaded, Notice, Page, Stat } from "../components/layout";
import { ProblemNotices } from "../components/problems";
import { CountAge, QueueLink, Text, Time } from "../components/text";
import { EditLimits, Pause, Resume } from "../dialogs/controls";
import { DeleteGroup, Seek } from "../dialogs/group";
import { count, duration, groupName, limitsText } from "../format";
import { links, params } from "../router";
import { usePermissions } from "../session";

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
function Named(names: { queue: string; group: string; partition: string }) {
  const found = useConsole<QueueDetail>("queue", names);
  return (
    <Card title="Partitions">
      <Loaded from={found}>{(detail) => <Cursors detail={detail} by="partition" />}</Loaded>
    </Card>
  );
}

export function GroupPage({ queue, name }: { queue: string; name: string }) {
  const can = usePermissions();
  const resource = useConsole<QueueDetail>("queue", { queue, group: name });
  const group = resource.data?.groups[0];
  const { partition } = params();
  const status = group?.status;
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
              <Stat label="Messages behind" value={count(group?.lag)} note={<CountAge of={resource} />} />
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
              <Named queue={queue} group={name} partition={partition} />
            ) : (
              <Card
                title="Partitions"
                note={
                  detail.truncated
                    ? `the ${detail.cursors.length} that are stuck or furthest behind`
                    : "stuck first, then furthest behind"
                }
              >
                <Cursors
                  detail={detail}
                  by="partition"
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
