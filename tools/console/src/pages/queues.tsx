// The list of queues.
import { useConsole } from "../api/resource";
import type { Listing, Queue } from "../api/types";
import { Action } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { Card, Empty, Loaded, Page } from "../components/layout";
import { PAGE_ROWS, pageOffset, Pager, Table, type Column } from "../components/table";
import { Badge, CountAge, CountLink, QueueLink } from "../components/text";
import { CreateQueue } from "../dialogs/queue";
import { bytes, count, duration } from "../format";
import { links, params } from "../router";
import { usePermissions } from "../session";

const COLUMNS: Column<Queue>[] = [
  { title: "Queue", sort: "name", cell: (row) => <QueueLink name={row.name} /> },
  { title: "Pending", sort: "pending", right: true, cell: (row) => count(row.pending) },
  { title: "In progress", right: true, cell: (row) => count(row.processing) },
  { title: "Longest lag", sort: "age", right: true, cell: (row) => duration(row.lagSeconds) },
  {
    title: "Dead letters",
    sort: "deadLetters",
    right: true,
    cell: (row) => <CountLink value={row.deadLetters} href={links.deadLetters({ queue: row.name })} />,
  },
  { title: "Partitions", sort: "partitions", right: true, cell: (row) => count(row.partitions) },
  { title: "Groups", right: true, cell: (row) => count(row.groups) },
  { title: "Size", sort: "bytes", right: true, cell: (row) => bytes(row.bytes) },
  {
    title: "Consumed",
    right: true,
    cell: (row) => (
      <>
        {row.needsRetention && <Badge tone="warn">No retention</Badge>} {bytes(row.consumedBytes)}
      </>
    ),
  },
];

export function Queues() {
  const can = usePermissions();
  const { search, sort = "pending" } = params();
  const queues = useConsole<Listing<Queue>>("queues", { search, sort, offset: pageOffset(), limit: PAGE_ROWS });
  const empty = (
    <Empty title="No queues found">
      {search ? "Try a shorter part of the name." : "A queue is created by its first push."}
    </Empty>
  );
  return (
    <Page
      title="Queues"
      note="A message is pending until the slowest consumer group has received it."
      actions={
        can.write && (
          <Action label="Create queue" kind="primary">
            <CreateQueue />
          </Action>
        )
      }
    >
      <Filters keep={{ sort }}>
        <Field label="Name contains" name="search" />
      </Filters>
      <Card title="Backlog by queue" note={<CountAge of={queues} />}>
        <Loaded from={queues}>
          {({ rows, total }) => (
            <>
              <Table rows={rows} columns={COLUMNS} id={(row) => row.name} sort={sort} empty={empty} />
              <Pager shown={rows.length} total={total} />
            </>
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
