// The message browser. It never pops, so it takes no lease from a consumer.
import { api, getMessages } from "../api/client";
import { useResource, type Resource } from "../api/resource";
import type { Message, Summary } from "../api/types";
import { GroupStates, MessageStatus, replaysOf } from "../components/delivery";
import { Action, Modal } from "../components/dialog";
import { Field, Filters, QueueField, Select } from "../components/forms";
import { Card, Empty, Facts, Loaded, Notice, Page } from "../components/layout";
import { Payload, Preview } from "../components/payload";
import { PAGE_ROWS, pageOffset, Pager, Table, type Column } from "../components/table";
import { Code, Link, PartitionLink, QueueLink, State, Text, Time } from "../components/text";
import { PushMessage } from "../dialogs/queue";
import { plural } from "../format";
import { here, links, navigate, params } from "../router";
import { usePermissions } from "../session";

/** A search visits every partition that it covers. Above this number, the user has to narrow it. */
const MAX_UNFILTERED_PARTITIONS = 100_000;

const STATUSES = {
  "": "Any",
  pending: "Pending",
  processing: "Processing",
  completed: "Completed",
  dead_letter: "Dead letter",
  dead_letter_removed: "Dead letter removed",
  terminated: "Terminated",
  uncertain: "Uncertain",
};

const COLUMNS: Column<Message>[] = [
  {
    title: "Transaction id",
    cell: (row) => (
      <Link
        href={here({ partitionId: row.partitionId, message: row.transactionId, at: row.offset })}
        text={row.transactionId}
      />
    ),
  },
  { title: "Queue", cell: (row) => <Text value={row.queue} /> },
  { title: "Partition", cell: (row) => <Text value={row.partition} /> },
  {
    title: "Status",
    cell: (row) => (
      <span title={row.caveats?.join("; ")}>
        <State value={row.status} />
      </span>
    ),
  },
  { title: "Payload", cell: (row) => <Preview source={row.source} /> },
  { title: "Pushed", right: true, cell: (row) => <Time value={row.createdAt} /> },
];

function Results() {
  const { queue, partition, status, from = new Date(0).toISOString(), to } = params();
  // The route reports no total, so one extra row shows whether there is another page.
  const url = api(["messages"], { queue, partition, status, from, to, offset: pageOffset(), limit: PAGE_ROWS + 1 });
  const page = useResource<{ messages: Message[]; truncated: boolean; incomplete?: boolean }>(url, {
    load: getMessages,
    poll: false,
  });
  const empty = pageOffset() ? (
    <Empty title="No more messages" />
  ) : (
    <Empty title="No messages found">
      Queue and partition names must match exactly. Older messages may have expired.
    </Empty>
  );
  return (
    <Card
      title="Newest first"
      note={
        page.loadedAt && (
          <>
            as of <Time value={page.loadedAt.toISOString()} />
          </>
        )
      }
    >
      <Loaded from={page}>
        {({ messages, truncated, incomplete }) => (
          <>
            {incomplete && (
              <Notice tone="warn">
                The status filter reached its limit, so older matches may be missing. Choose a partition, or an earlier
                time under To.
              </Notice>
            )}
            <Table
              rows={messages.slice(0, PAGE_ROWS)}
              columns={COLUMNS}
              id={(row) => [row.partitionId, row.offset]}
              empty={incomplete ? <Empty title="No matches so far" /> : empty}
            />
            <Pager shown={Math.min(messages.length, PAGE_ROWS)} more={truncated || messages.length > PAGE_ROWS} />
          </>
        )}
      </Loaded>
    </Card>
  );
}

function Details({ message }: { message: Message }) {
  const can = usePermissions();
  const { queue, partition, transactionId, source, headers } = message;
  const failed = message.replays?.findLast((replay) => replay.status === "dead_letter") ?? message;
  return (
    <div class="split">
      <Payload source={source} headers={headers} />
      <div>
        <Facts
          of={{
            "Transaction id": <Code value={transactionId} />,
            Status: <MessageStatus message={message} />,
            Queue: <QueueLink name={queue} />,
            Partition: <PartitionLink queue={queue} name={partition} />,
            Offset: message.offset,
            Pushed: <Time value={message.createdAt} utc />,
            Producer: message.producerSub && <Text value={message.producerSub} />,
            "Dead letter": message.status === "dead_letter" && (
              <Link
                href={links.deadLetters({ queue: failed.queue, transactionId: failed.transactionId })}
                text={message.errorMessage || "Show"}
              />
            ),
            Replays: replaysOf(message),
            Groups: <GroupStates message={message} />,
          }}
        />
        {can.push && source !== null && (
          <Action label="Push a copy">
            <PushMessage queue={queue} partition={partition} source={source} headers={headers} />
          </Action>
        )}
      </div>
    </div>
  );
}

function Drawer({ partitionId, id, offset }: { partitionId: string; id: string; offset?: string }) {
  const message = useResource<Message>(JSON.stringify([partitionId, id, offset]), {
    load: (_, signal) => getMessages(api(["messages", partitionId, id], { offset }), signal),
    poll: false,
  });
  return (
    <Modal title="Message" drawer onClose={() => navigate(here({ partitionId: null, message: null, at: null }))}>
      <Loaded from={message}>{(data) => <Details message={data} />}</Loaded>
    </Modal>
  );
}

export function Messages({ summary }: { summary: Resource<Summary> }) {
  const { queue, partition, partitionId, message, at } = params();
  return (
    <Page title="Messages" note="Browsing does not consume or lease messages.">
      <Filters>
        <QueueField />
        <Field label="Partition" name="partition" placeholder="All partitions" />
        <Select label="Status" name="status" options={STATUSES} />
        <Field label="From" name="from" type="datetime-local" />
        <Field label="To" name="to" type="datetime-local" />
      </Filters>
      {queue || partition ? (
        <Results />
      ) : (
        <Loaded from={summary}>
          {({ totals }) =>
            totals.partitions > MAX_UNFILTERED_PARTITIONS ? (
              <Empty title="Choose a queue or a partition">
                Searching all {plural(totals.partitions, "partition")} would be slow.
              </Empty>
            ) : (
              <Results />
            )
          }
        </Loaded>
      )}
      {partitionId && message && <Drawer partitionId={partitionId} id={message} offset={at} />}
    </Page>
  );
}
