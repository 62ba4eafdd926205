// The table of cursors: how far behind a consumer group is in a partition, why, and what can be done about it.
import type { ComponentChildren } from "preact";
import type { Cursor, Group, QueueDetail } from "../api/types";
import { DeadLetterFirst, ReleaseLease, RetryNow } from "../dialogs/controls";
import { Seek } from "../dialogs/group";
import { count, duration } from "../format";
import { usePermissions } from "../session";
import { Explanation, Reason } from "./delivery";
import { Action } from "./dialog";
import { PagedTable, type Column } from "./table";
import { GroupLink, PartitionLink } from "./text";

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

interface Props {
  detail: QueueDetail;
  /** What the rows differ in. */
  by: "partition" | "group";
  empty?: ComponentChildren;
}

export function Cursors({ detail: { queue, groups, cursors }, by, empty }: Props) {
  const columns: Column<Cursor>[] = [
    by === "partition"
      ? { title: "Partition", cell: (row) => <PartitionLink queue={queue.name} name={row.partition} /> }
      : { title: "Group", cell: (row) => <GroupLink queue={queue.name} name={row.group} /> },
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
  const actions = (cursor: Cursor) => {
    const group = groups.find(({ name }) => name === cursor.group);
    return group && <PartitionActions group={group} cursor={cursor} />;
  };
  if (usePermissions().write) columns.push({ title: "Actions", right: true, cell: actions });
  return <PagedTable rows={cursors} columns={columns} id={(row) => row[by]} empty={empty} />;
}
