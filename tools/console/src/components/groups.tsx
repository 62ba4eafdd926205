// The table of consumer groups that several pages show.
import { useProblems } from "../api/problems";
import type { Group } from "../api/types";
import { count, duration } from "../format";
import { links } from "../router";
import { Empty } from "./layout";
import type { Column } from "./table";
import { Badge, CountLink, GroupLink, QueueLink, Time } from "./text";

function Flags({ group: { queue, name, status } }: { group: Group }) {
  const problems = useProblems().data?.problems.filter((problem) => problem.queue === queue && problem.group === name);
  const has = (code: string) => problems?.some((problem) => problem.code === code);
  return (
    <>
      {has("partition_stuck") && <Badge tone="bad">Stuck</Badge>}{" "}
      {has("consumer_behind") && <Badge tone="warn">Behind</Badge>}{" "}
      {status?.paused && <Badge tone="warn">Paused</Badge>}{" "}
      {(status?.limits.ratePerSecond ?? status?.limits.concurrency) && <Badge tone="info">Limited</Badge>}
    </>
  );
}

const columns: Column<Group>[] = [
  {
    title: "Group",
    sort: "name",
    cell: (row) => (
      <span>
        <GroupLink queue={row.queue} name={row.name} /> <Flags group={row} /> {row.contract && <Badge>Contract</Badge>}{" "}
        {row.conflating && <Badge>Conflating</Badge>}
      </span>
    ),
  },
  { title: "Queue", cell: (row) => <QueueLink name={row.queue} /> },
  { title: "Messages behind", sort: "pending", right: true, cell: (row) => count(row.lag) },
  { title: "Time behind", sort: "age", right: true, cell: (row) => duration(row.lagSeconds) },
  { title: "Partitions behind", sort: "partitions", right: true, cell: (row) => count(row.partitionsBehind) },
  { title: "Waiting workers", right: true, cell: (row) => count(row.status?.waitingWorkers) },
  { title: "Last pop", right: true, cell: (row) => <Time value={row.status?.lastPopAt} /> },
  {
    title: "Dead letters",
    sort: "deadLetters",
    right: true,
    cell: (row) => (
      <CountLink value={row.deadLetters} href={links.deadLetters({ queue: row.queue, consumerGroup: row.name })} />
    ),
  },
];

export const groupTable = {
  columns,
  id: (row: Group) => [row.queue, row.name],
  empty: <Empty title="No consumer groups found">A group appears after its first pop.</Empty>,
};
