// Pending timers, by destination queue.
import type { ComponentChildren } from "preact";
import { api, get, see, send, withQuery, type Seen } from "../api/client";
import { useResource } from "../api/resource";
import { Action, Modal } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { KeyedList } from "../components/keyed";
import { Card, Empty, Facts, Loaded, Page } from "../components/layout";
import { Payload } from "../components/payload";
import { PAGE_ROWS, Table, type Column } from "../components/table";
import { Badge, Code, Link, Text, Time } from "../components/text";
import { ConfirmSeen } from "../dialogs/seen";
import { count } from "../format";
import { here, links, navigate, params } from "../router";
import { usePermissions } from "../session";

export interface Timer {
  queue: string;
  timerKey: string;
  partition: string;
  txn: string;
  messageId: string;
  deliverAt: string;
  updatedAt: string;
  producerSub: string | null;
  lastError: string | null;
}

interface Found extends Timer {
  found: true;
  /** Base64. */
  payload: string;
  headers?: Record<string, string>;
  payloadZstd: boolean;
  encrypted: boolean;
}

const GONE = "It has fired or been cancelled.";

const QUEUES: Column<{ queue: string; timers: number }>[] = [
  { title: "Queue", cell: ({ queue }) => <Link href={withQuery("/timers", { queue })} text={queue} /> },
  { title: "Pending timers", right: true, cell: (row) => count(row.timers) },
];

const timerColumns = (href: (timer: Timer) => string): Column<Timer>[] => [
  { title: "Timer key", cell: (row) => <Link href={href(row)} text={row.timerKey} /> },
  { title: "Partition", cell: (row) => <Text value={row.partition} /> },
  { title: "Transaction id", cell: (row) => <Code value={row.txn} /> },
  { title: "Status", cell: (row) => (row.lastError ? <Badge tone="warn">Delayed</Badge> : <Badge>Scheduled</Badge>) },
  { title: "Due", right: true, cell: (row) => <Time value={row.deliverAt} /> },
];

export const FoundTimers = ({ timers }: { timers: Timer[] }) => (
  <Table
    rows={timers}
    columns={[
      ...timerColumns(({ queue, timerKey, txn }) => withQuery("/timers", { queue, prefix: txn, key: timerKey })),
      { title: "Queue", cell: (row) => <Text value={row.queue} /> },
    ]}
    id={(row) => [row.queue, row.timerKey]}
  />
);

/** The timers with a transaction id. Without any, it shows `empty`, or else nothing. */
function WithId({ id, queue, empty }: { id: string; queue?: string; empty?: ComponentChildren }) {
  const found = useResource<{ search: { timers?: Timer[] } }>(
    api(["messages"], { queue, transactionId: id, limit: PAGE_ROWS }),
    { poll: false },
  );
  return (
    <Loaded from={found}>
      {({ search: { timers } }) =>
        (timers ?? empty) && (
          <Card title="With this transaction id">{timers ? <FoundTimers timers={timers} /> : empty}</Card>
        )
      }
    </Loaded>
  );
}

const decode = (base64: string) =>
  new TextDecoder().decode(Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)));

function CancelTimer({ timer: { queue, timerKey, messageId } }: { timer: Timer }) {
  const path = api(["timers", queue, timerKey]);
  const run = async (_: unknown, { revision }: Seen<unknown>) => {
    await send("DELETE", path, undefined, revision);
    navigate(here({ key: null }));
    return `Cancelled ${timerKey}.`;
  };
  return (
    <ConfirmSeen
      title="Cancel timer"
      verb="Delete timer"
      danger
      read={() => see<Partial<Timer>>(path)}
      isShown={(current) => current.messageId === messageId}
      run={run}
    >
      {() => (
        <p>
          The message of <Code value={timerKey} /> will not be pushed to <Code value={queue} />.
        </p>
      )}
    </ConfirmSeen>
  );
}

function Details({ timer }: { timer: Found }) {
  const can = usePermissions();
  return (
    <div class="split">
      {timer.encrypted || timer.payloadZstd ? (
        <Empty title={`The payload is ${timer.encrypted ? "encrypted" : "compressed"}`}>
          The console cannot show it.
        </Empty>
      ) : (
        <Payload source={decode(timer.payload)} headers={timer.headers} />
      )}
      <div>
        <Facts
          of={{
            "Timer key": <Code value={timer.timerKey} />,
            Due: <Time value={timer.deliverAt} utc />,
            "Delayed by": timer.lastError && <Text value={timer.lastError} />,
            Partition: <Text value={timer.partition} />,
            "Transaction id": <Code value={timer.txn} />,
            "Message id": <Code value={timer.messageId} />,
            Scheduled: <Time value={timer.updatedAt} utc />,
            Producer: timer.producerSub && <Text value={timer.producerSub} />,
          }}
        />
        {can.write && (
          <Action label="Cancel timer" kind="danger">
            <CancelTimer timer={timer} />
          </Action>
        )}
      </div>
    </div>
  );
}

function Drawer({ queue, name }: { queue: string; name: string }) {
  const timer = useResource<Found | { found: false }>(JSON.stringify([queue, name]), {
    load: (_, signal) => get(api(["timers", queue, name]), signal),
  });
  return (
    <Modal title="Timer" drawer onClose={() => navigate(here({ key: null }))}>
      <Loaded from={timer}>
        {(data) => (data.found ? <Details timer={data} /> : <Empty title="Timer not found">{GONE}</Empty>)}
      </Loaded>
    </Modal>
  );
}

export function Timers() {
  const { queue, prefix, key, id } = params();
  const empty = <Empty title="No pending timers found">A timer is removed when it fires.</Empty>;
  if (!queue)
    return (
      <Page title="Timers" note="Messages that are scheduled to be pushed later.">
        <Filters>
          <Field label="Transaction id" name="id" />
        </Filters>
        {id && (
          <WithId
            id={id}
            empty={
              <Empty title="No pending timer has this id">
                It may have fired. <a href={links.find({ id })}>Find the message →</a>
              </Empty>
            }
          />
        )}
        <KeyedList
          title="Timers by queue"
          from={{ url: api(["resources", "timers"]), field: "queues" }}
          columns={QUEUES}
          id={(row) => row.queue}
          empty={empty}
        />
      </Page>
    );
  return (
    <Page title={queue} note={<a href="/timers">← All timers</a>}>
      <Filters keep={{ queue }}>
        <Field label="Transaction id, or key starts with" name="prefix" />
      </Filters>
      {prefix && <WithId id={prefix} queue={queue} />}
      <KeyedList
        title="Pending timers"
        from={{ url: api(["timers", queue]), field: "rows", filter: { prefix } }}
        columns={timerColumns((row) => here({ key: row.timerKey }))}
        id={(row) => row.timerKey}
        empty={prefix ? <Empty title="No timer key starts with this text" /> : empty}
      />
      {key && <Drawer queue={queue} name={key} />}
    </Page>
  );
}
