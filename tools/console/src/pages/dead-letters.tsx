// Dead letters, grouped by error and listed one by one.
import { api, getMessages, type Params } from "../api/client";
import { useConsole, useResource } from "../api/resource";
import type { DeadLetter, ErrorGroup } from "../api/types";
import { Action, Modal } from "../components/dialog";
import { AgeField, Field, Filters, QueueField, type Values } from "../components/forms";
import { Bar, Card, Empty, Facts, Loaded, Notice, Page } from "../components/layout";
import { Payload } from "../components/payload";
import { PAGE_ROWS, PagedTable, pageOffset, Pager, Table, type Column } from "../components/table";
import { Code, Excerpt, GroupLink, Link, PartitionLink, QueueLink, Text, Time } from "../components/text";
import { Purge, ReplayMany, ReplayOne } from "../dialogs/dead-letters";
import { count, groupName } from "../format";
import { here, links, navigate, params } from "../router";
import { usePermissions } from "../session";

const NO_ERROR = "(no error text)";

interface Letters {
  messages: DeadLetter[];
  total: number;
}

export const letterColumns = (href: (selection: Params) => string): Column<DeadLetter>[] => [
  {
    title: "Transaction id",
    cell: (row) => (
      <Link href={href({ letter: row.id, message: row.transactionId })} text={row.transactionId ?? row.id} />
    ),
  },
  { title: "Queue", cell: (row) => <Text value={row.queue} /> },
  { title: "Group", cell: (row) => <Text value={groupName(row.consumerGroup)} /> },
  { title: "Error", cell: (row) => <Excerpt value={row.errorMessage.slice(0, 200)} /> },
  { title: "Retries", right: true, cell: (row) => row.retryCount },
  { title: "Failed", right: true, cell: (row) => <Time value={row.failedAt} /> },
];

function ByError({ filter }: { filter: Values }) {
  const can = usePermissions();
  const groups = useConsole<{ rows: ErrorGroup[]; truncated: boolean }>("dead-letters", filter);
  const largest = groups.data?.rows[0]?.count ?? 0;
  const columns: Column<ErrorGroup>[] = [
    {
      title: "Error",
      cell: (row) => (
        <span class="clamp">
          <Link
            href={links.deadLetters({
              queue: row.queue,
              consumerGroup: row.group,
              errorHash: row.errorHash,
              from: filter.from,
            })}
            text={row.error || NO_ERROR}
          />
        </span>
      ),
    },
    {
      title: "Count",
      right: true,
      cell: (row) => (
        <>
          {count(row.count)} <Bar share={row.count / largest} />
        </>
      ),
    },
    { title: "Queue", cell: (row) => <QueueLink name={row.queue} /> },
    { title: "Group", cell: (row) => <GroupLink queue={row.queue} name={row.group} /> },
    { title: "Last failure", right: true, cell: (row) => <Time value={row.lastFailedAt} /> },
  ];
  if (can.admin)
    columns.push({
      title: "Action",
      right: true,
      cell: (row) => (
        <Action label="Replay">
          <ReplayMany
            filter={{ queue: row.queue, consumerGroup: row.group, errorHash: row.errorHash, from: filter.from }}
            error={row.error || NO_ERROR}
          />
        </Action>
      ),
    });
  if (groups.data && !largest) return null;
  return (
    <Card
      title="By error"
      note={groups.data?.truncated && "covers only the newest dead letters; filter by queue to see more"}
    >
      <Loaded from={groups}>
        {({ rows }) => (
          <PagedTable
            rows={rows}
            columns={columns}
            id={(row) => [row.queue, row.group, row.errorHash]}
            size={10}
            param="errors"
          />
        )}
      </Loaded>
    </Card>
  );
}

function Details({ letter }: { letter: DeadLetter }) {
  const can = usePermissions();
  const { queue, consumerGroup, partition, partitionId, transactionId, operationId } = letter;
  return (
    <div class="split">
      <Payload source={letter.source} headers={letter.headers} />
      <div>
        <Facts
          of={{
            Error: <Code value={letter.errorMessage || NO_ERROR} />,
            Message: (
              <Link
                href={links.message({ queue, partition, partitionId, transactionId, offset: letter.offset })}
                text={transactionId}
              />
            ),
            Operation: operationId && <Link href={links.operation(operationId)} text={operationId} />,
            Queue: <QueueLink name={queue} />,
            Group: <GroupLink queue={queue} name={consumerGroup} />,
            Partition: <PartitionLink queue={queue} name={partition} />,
            Retries: letter.retryCount,
            Pushed: <Time value={letter.createdAt} utc />,
            Failed: <Time value={letter.failedAt} utc />,
          }}
        />
        {can.write && transactionId && (
          <div class="actions">
            <Action label="Replay" kind="primary">
              <ReplayOne letter={letter} />
            </Action>
            {can.admin && (
              <Action label="Purge" kind="danger">
                <Purge filter={{ queue, consumerGroup, id: letter.id }} transactionId={transactionId} />
              </Action>
            )}
          </div>
        )}
      </div>
    </div>
  );
}

/** A linked dead letter that is no longer on the current page is found through its transaction id. */
function Linked() {
  const { queue, letter: id, message } = params();
  const found = useResource<Letters>(api(["dlq"], { queue, transactionId: message, limit: 1000 }), {
    load: getMessages,
    poll: false,
  });
  const letter = found.data?.messages.find((row) => row.id === id);
  return (
    <Loaded from={found}>
      {() =>
        letter ? (
          <Details letter={letter} />
        ) : (
          <Empty title="Dead letter not found">It may have been replayed or purged.</Empty>
        )
      }
    </Loaded>
  );
}

export function DeadLetters() {
  const can = usePermissions();
  const { queue, consumerGroup, error, errorHash, transactionId, from, letter } = params();
  const filter = { queue, consumerGroup, error, errorHash, transactionId, from };
  const page = useResource<Letters>(api(["dlq"], { ...filter, offset: pageOffset(), limit: PAGE_ROWS }), {
    load: getMessages,
    poll: !error && !errorHash && !transactionId,
  });
  const selected = page.data?.messages.find((row) => row.id === letter);
  const exactError =
    errorHash && page.data?.messages[0] && (page.data.messages[0].errorMessage.slice(0, 200) || NO_ERROR);
  const actions =
    can.admin &&
    !!page.data?.total &&
    (queue ? (
      <>
        <Action label="Replay all matching">
          <ReplayMany filter={filter} error={exactError} />
        </Action>
        <Action label="Purge all matching" kind="danger">
          <Purge filter={filter} error={exactError} />
        </Action>
      </>
    ) : (
      <span class="muted">Choose a queue to replay or purge all matches</span>
    ));
  const empty = (
    <Empty title="No dead letters">
      {Object.values(filter).some(Boolean)
        ? "None match these filters."
        : "Messages appear here when they run out of retries."}
    </Empty>
  );
  return (
    <Page title="Dead letters" note="Messages that a consumer group failed to process.">
      <Filters keep={{ errorHash }}>
        <Field label="Error contains" name="error" />
        <QueueField />
        <Field label="Group" name="consumerGroup" placeholder="All groups" />
        <Field label="Transaction id" name="transactionId" />
        <AgeField label="Failed in the last" />
      </Filters>
      {errorHash && (
        <Notice tone="info">
          Only dead letters with exactly{" "}
          {exactError ? (
            <>
              the error <Code value={exactError} />
            </>
          ) : (
            "one error"
          )}{" "}
          are shown. <a href={here({ errorHash: null, offset: null })}>Show all errors</a>
        </Notice>
      )}
      {!transactionId && <ByError filter={filter} />}
      <Card title="Newest first" actions={actions}>
        <Loaded from={page}>
          {({ messages, total }) => (
            <>
              <Table rows={messages} columns={letterColumns(here)} id={(row) => row.id} empty={empty} />
              <Pager shown={messages.length} total={total} />
            </>
          )}
        </Loaded>
      </Card>
      {letter && page.data && (
        <Modal title="Dead letter" drawer onClose={() => navigate(here({ letter: null, message: null }))}>
          {selected ? <Loaded from={page}>{() => <Details letter={selected} />}</Loaded> : <Linked />}
        </Modal>
      )}
    </Page>
  );
}
