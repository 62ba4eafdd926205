// Finds a message by its transaction id or by a field of its payload, and shows what became of it.
import { api, getMessages, type Params } from "../api/client";
import { findNextPage } from "../api/paging";
import { useResource } from "../api/resource";
import type { DeadLetter, Message } from "../api/types";
import { GroupStates, MessageStatus, replaysOf } from "../components/delivery";
import { AgeField, Field, Filters, QueueField } from "../components/forms";
import { KeyPager } from "../components/keyed";
import { Card, Empty, Facts, Loaded, Notice, Page, Tabs } from "../components/layout";
import { Preview } from "../components/payload";
import { PAGE_ROWS, Table } from "../components/table";
import { Link, PartitionLink, QueueLink, Time } from "../components/text";
import { plural } from "../format";
import { links, params } from "../router";
import { letterColumns } from "./dead-letters";
import { findOperations, OPERATION_COLUMNS } from "./operations";
import { FoundTimers, type Timer } from "./timers";

const TABS = { id: "By transaction id", payload: "By payload" };

interface Matches {
  messages: Message[];
  search: {
    scanned: number;
    unreadable: number;
    complete: boolean;
    next: string | null;
    replaysIncomplete?: boolean;
    timers?: Timer[];
  };
}

function Match({ message }: { message: Message }) {
  const { queue, partition, transactionId } = message;
  return (
    <article class="split">
      <Facts
        of={{
          "Transaction id": <Link href={links.message(message)} text={transactionId} />,
          Status: <MessageStatus message={message} />,
          Queue: <QueueLink name={queue} />,
          Partition: (
            <>
              <PartitionLink queue={queue} name={partition} />, offset {message.offset}
            </>
          ),
          Pushed: <Time value={message.createdAt} />,
          Payload: <Preview source={message.source} />,
          Replays: replaysOf(message),
        }}
      />
      <GroupStates message={message} />
    </article>
  );
}

async function search(query: Params, cursor: string | undefined, signal: AbortSignal) {
  const read = (position: Params) => getMessages<Matches>(api(["messages"], { ...query, ...position }), signal);
  const page = await read({ cursor, limit: PAGE_ROWS });
  const { next } = page.search;
  // A search that stopped at its own limit is expensive to continue, so that is left to the user.
  if (next && page.messages.length < PAGE_ROWS) return { ...page, nextPage: { after: next, hasRows: false } };
  const nextPage = await findNextPage(next, async (cursor) => {
    const { messages, search } = await read({ cursor, limit: 1 });
    return { found: messages.length > 0 || search.unreadable > 0, next: search.next };
  });
  return { ...page, nextPage };
}

function Messages({ query }: { query: Params }) {
  const { cursor } = params();
  const page = useResource(JSON.stringify([query, cursor]), {
    load: (_, signal) => search(query, cursor, signal),
    poll: false,
  });
  const empty = !page.data?.search.complete ? (
    <Empty title="No matches so far">The search stopped at its limit.</Empty>
  ) : cursor ? (
    <Empty title="No more matches" />
  ) : (
    <Empty title="No stored message matches">
      The match must be exact. The message may have expired, or may never have been pushed to this daemon.{" "}
      {query.transactionId && (
        <a href={links.find({ by: "payload", queue: query.queue, value: query.transactionId })}>Search payloads →</a>
      )}
    </Empty>
  );
  return (
    <Card
      title="Messages"
      note={query.pointer && page.data && `searched ${plural(page.data.search.scanned, "message")}`}
    >
      <Loaded from={page}>
        {({ messages, search, nextPage }) => (
          <>
            {search.unreadable > 0 && (
              <Notice tone="warn">
                The result is incomplete: {plural(search.unreadable, "payload")} could not be read or decrypted.
              </Notice>
            )}
            {search.replaysIncomplete && (
              <Notice tone="warn">Not all replays could be searched, so a message may be elsewhere by now.</Notice>
            )}
            {search.timers && (
              <>
                <Notice tone="info">Scheduled: a message with this id enters its queue when it is due.</Notice>
                <FoundTimers timers={search.timers} />
              </>
            )}
            {messages.length ? messages.map((message) => <Match message={message} />) : !search.timers && empty}
            <KeyPager next={nextPage} param="cursor" />
          </>
        )}
      </Loaded>
    </Card>
  );
}

/** Dead letters and operations outlive their message, so they are looked up separately. */
function Records({ id, queue }: { id: string; queue?: string }) {
  const letters = useResource<{ messages: DeadLetter[] }>(
    api(["dlq"], { queue, transactionId: id, limit: PAGE_ROWS }),
    { poll: false },
  );
  const operations = useResource(JSON.stringify([id, queue]), {
    load: (_, signal) => findOperations(id, { queue }, signal),
    poll: false,
  });
  const columns = letterColumns((selection) => links.deadLetters({ queue, transactionId: id, ...selection }));
  return (
    <>
      <Loaded from={letters}>
        {({ messages }) =>
          messages.length > 0 && (
            <Card title="Dead letters">
              <Table rows={messages} columns={columns} id={(row) => row.id} />
            </Card>
          )
        }
      </Loaded>
      <Loaded from={operations}>
        {({ operations, warning }) =>
          operations.length > 0 && (
            <Card title="Operations" note={warning}>
              <Table rows={operations} columns={OPERATION_COLUMNS} id={(row) => row.id} />
            </Card>
          )
        }
      </Loaded>
    </>
  );
}

function ById() {
  const { id, queue } = params();
  return (
    <>
      <Filters>
        <Field label="Transaction id" name="id" placeholder="order-4711" required />
        <QueueField />
      </Filters>
      {id && (
        <>
          <Messages query={{ queue, transactionId: id }} />
          <Records id={id} queue={queue} />
        </>
      )}
    </>
  );
}

function ByPayload() {
  const { queue, pointer, value, from } = params();
  return (
    <>
      <Filters keep={{ by: "payload" }}>
        <QueueField required />
        <Field label="JSON pointer" name="pointer" placeholder="/order/id" required />
        <Field label="Value" name="value" placeholder="4711" required />
        <AgeField label="Pushed in the last" />
      </Filters>
      {queue && pointer && value && <Messages query={{ queue, pointer, value, from }} />}
    </>
  );
}

export function Find() {
  const { by = "id", queue } = params();
  return (
    <Page title="Find a message" note="See what each consumer group has done with it.">
      <Tabs label="Kind of search" current={by} tabs={TABS} href={(by) => links.find({ by, queue })} />
      {by === "payload" ? <ByPayload /> : <ById />}
    </Page>
  );
}
