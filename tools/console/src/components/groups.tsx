// The table of consumer groups that several pages show.
import type { Group } from "../api/types";
import { count } from "../format";
import { links } from "../router";
import { Empty } from "./layout";
import type { Column } from "./table";
import { Badge, CountLink, GroupLink, Lag, QueueLink } from "./text";

const columns: Column<Group>[] = [
  {
    title: "Group",
    sort: "name",
    cell: (row) => (
      <>
        <GroupLink queue={row.queue} name={row.name} /> {row.contract && <Badge>Contract</Badge>}{" "}
        {row.conflating && <Badge>Conflating</Badge>}
      </>
    ),
  },
  { title: "Queue", cell: (row) => <QueueLink name={row.queue} /> },
  { title: "Messages behind", sort: "pending", right: true, cell: (row) => count(row.lag) },
  { title: "Time behind", sort: "age", right: true, cell: (row) => <Lag seconds={row.lagSeconds} /> },
  { title: "Partitions behind", sort: "partitions", right: true, cell: (row) => count(row.partitionsBehind) },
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
