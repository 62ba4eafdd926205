// One consumer group in one queue, with its position in each partition.
import { useConsole } from "../api/resource";
import type { Cursor, QueueDetail } from "../api/types";
import { Action } from "../components/dialog";
import { Card, Empty, Loaded, Page, Stat } from "../components/layout";
import { PagedTable, type Column } from "../components/table";
import { Badge, countAge, Lag, Link, QueueLink } from "../components/text";
import { DeleteGroup, Seek } from "../dialogs/group";
import { count, duration, groupName } from "../format";
import { links } from "../router";
import { usePermissions } from "../session";

export function GroupPage({ queue, name }: { queue: string; name: string }) {
  const can = usePermissions();
  const resource = useConsole<QueueDetail>("queue", { queue, group: name });
  const group = resource.data?.groups[0];
  const columns: Column<Cursor>[] = [
    {
      title: "Partition",
      cell: (row) => <Link href={links.messages({ queue, partition: row.partition })} text={row.partition} />,
    },
    {
      title: "State",
      cell: (row) =>
        row.leased ? (
          <Badge tone="info">Leased</Badge>
        ) : row.lag ? (
          <Badge>Waiting</Badge>
        ) : (
          <Badge tone="good">Caught up</Badge>
        ),
    },
    { title: "Next offset", right: true, cell: (row) => row.offset },
    { title: "Messages behind", right: true, cell: (row) => count(row.lag) },
    { title: "Time behind", right: true, cell: (row) => <Lag seconds={row.lagSeconds} /> },
  ];
  if (group && can.write)
    columns.push({
      title: "Action",
      right: true,
      cell: (row) => (
        <Action label="Seek partition">
          <Seek group={group} partition={row.partition} />
        </Action>
      ),
    });
  const actions = group && (
    <>
      {group.contract && (
        <a class="button" href={links.operations({ queue, group: name })}>
          Indeterminate operations
        </a>
      )}
      {can.write && (
        <Action label="Seek" kind="primary">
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
                label="Dead letters"
                value={count(group?.deadLetters)}
                href={links.deadLetters({ queue, consumerGroup: name })}
              />
            </div>
            <Card
              title="Partitions"
              note={detail.truncated ? `the ${detail.cursors.length} furthest behind` : "furthest behind first"}
            >
              <PagedTable
                rows={detail.cursors}
                columns={columns}
                id={(row) => row.partition}
                empty={
                  <Empty
                    title={
                      detail.countAgeSeconds === null ? "Counting messages…" : "No messages have arrived for this group"
                    }
                  />
                }
              />
            </Card>
          </>
        )}
      </Loaded>
    </Page>
  );
}
