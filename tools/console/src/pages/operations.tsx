// The inbox of indeterminate operations, other views of the ledger, and search by key.
import { api, asError, get, type Params } from "../api/client";
import { findNextPage, SCAN_MS } from "../api/paging";
import { useResource } from "../api/resource";
import type { HeldWork, LostInterval, Operation, OperationPage } from "../api/types";
import { Action } from "../components/dialog";
import { Field, Filters, QueueField } from "../components/forms";
import { emptyPage, KeyPager } from "../components/keyed";
import { Card, Empty, Loaded, Notice, Page, Tabs } from "../components/layout";
import { PAGE_ROWS, Table, type Column } from "../components/table";
import { Badge, Excerpt, GroupLink, Link, QueueLink, State, Text, Time } from "../components/text";
import { awaitedStep } from "../dialogs/operation";
import { Release } from "../dialogs/release";
import { count, plural } from "../format";
import { links, params } from "../router";
import { usePermissions } from "../session";

const INBOX = {
  title: "Indeterminate",
  note: "check each with the provider, then reconcile it",
  query: { state: "effect_indeterminate" },
  empty: "No operation is indeterminate.",
};

const VIEWS: Record<string, Omit<typeof INBOX, "query"> & { query: Params }> = {
  inbox: INBOX,
  overdue: {
    title: "Overdue",
    note: "an outcome, a local commit or a failure step is missing for longer than the contract allows",
    query: { overdue: true },
    empty: "No operation is overdue.",
  },
  held: {
    title: "Held",
    note: "reconcile what happened or was cancelled in the lost interval, then release the rest",
    query: { awaiting: "release" },
    empty: "After a restore, a message in doubt is listed here once a worker has received it.",
  },
  open: {
    title: "Open",
    note: "not yet settled",
    query: { settled: false },
    empty: "Operations are recorded for consumer groups that have a contract.",
  },
  failed: {
    title: "Terminated",
    note: "oldest first",
    query: { state: "terminal_failure" },
    empty: "No retained operation was terminated.",
  },
  double: {
    title: "Double effects",
    note: "two different results were recorded",
    query: { verdict: "double_effect", settled: true },
    empty: "No retained operation has a double effect.",
  },
  settled: {
    title: "Settled",
    note: "oldest first",
    query: { settled: true },
    empty: "Settled operations are kept for their contract's retention horizon.",
  },
};

const AWAITED = { commit: "Local commit missing", conclude: "Failure step missing" };

/** The state of an operation, and what it waits for. */
export function OperationState({ operation, state }: { operation: Operation; state: string }) {
  const step = awaitedStep(operation);
  const waitsFor = operation.held ? "Held" : step && AWAITED[step];
  return (
    <>
      <State value={state} /> {waitsFor && <Badge tone="warn">{waitsFor}</Badge>}
    </>
  );
}

export const OPERATION_COLUMNS: Column<Operation>[] = [
  { title: "Key", cell: (row) => <Link href={links.operation(row.id)} text={row.key ?? row.id} /> },
  {
    title: "State",
    cell: (row) => <OperationState operation={row} state={row.verdict === "double_effect" ? row.verdict : row.state} />,
  },
  { title: "Queue", cell: (row) => <Text value={row.queue} /> },
  { title: "Group", cell: (row) => <Text value={row.group} /> },
  { title: "Result or reason", cell: (row) => <Excerpt value={row.evidence?.resultId ?? row.reason} /> },
  { title: "Attempts", right: true, cell: (row) => row.attempts },
  { title: "Received", right: true, cell: (row) => <Time value={row.receivedAt} /> },
];

function merge(first: OperationPage, second: OperationPage): OperationPage {
  const unique = new Map([...first.operations, ...second.operations].map((row) => [row.id, row]));
  return {
    operations: [...unique.values()],
    next: second.next,
    warning: first.warning ?? second.warning,
    unreadable: (first.unreadable ?? 0) + (second.unreadable ?? 0),
  };
}

/** Fills a page from the short ones that the daemon can return. */
async function scan(query: Params, signal: AbortSignal, budgetMs: number): Promise<OperationPage> {
  const deadline = performance.now() + budgetMs;
  const read = (position: Params) =>
    get<OperationPage>(api(["operations"], { ...query, ...position, keys: true, limit: PAGE_ROWS }), signal);
  let page = await read({});
  while (page.next && page.operations.length < PAGE_ROWS && performance.now() < deadline)
    page = merge(page, await read({ after: page.next }));
  return page;
}

export async function findOperations(text: string, filter: Params, signal: AbortSignal): Promise<OperationPage> {
  const lookUp = (field: string) => scan({ ...filter, [field]: text }, signal, Infinity);
  const [byKey, byTransaction] = await Promise.all([lookUp("key"), lookUp("transactionId")]);
  const found = merge(byKey, byTransaction);
  if (!found.operations.length && /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i.test(text)) {
    try {
      found.operations.push(await get<Operation>(api(["operations", text], { keys: true }), signal));
    } catch (error) {
      if (asError(error).status !== 404) throw error;
    }
  }
  if (found.operations.length)
    found.warning =
      byKey.next || byTransaction.next ? "There may be more matches. Choose a queue and a group." : undefined;
  else if (text.trim() && text.trim() !== text) return findOperations(text.trim(), filter, signal);
  return { ...found, next: null };
}

const HELD_COLUMNS: Column<HeldWork>[] = [
  { title: "Queue", cell: (row) => <QueueLink name={row.queue} /> },
  { title: "Group", cell: (row) => <GroupLink queue={row.queue} name={row.group} /> },
  { title: "Held operations", right: true, cell: (row) => count(row.heldOperations) },
  { title: "Undelivered, at most", right: true, cell: (row) => count(row.undeliveredInDoubt) },
];

const RELEASE_COLUMN: Column<HeldWork> = {
  title: "Actions",
  right: true,
  cell: ({ queue, group }) => (
    <Action label="Release" kind="danger">
      <Release queue={queue} group={group} />
    </Action>
  ),
};

function HeldGroups({ groups }: { groups: HeldWork[] }) {
  const can = usePermissions();
  const mayRelease = can.admin && can.reconcile;
  return (
    <Card
      title="Groups that await their release"
      note={!mayRelease && "a release needs an admin token with the reconcile permission"}
      actions={<a href={links.runbook("#work-is-held-after-a-restore")}>Runbook</a>}
    >
      <Table
        rows={groups}
        columns={mayRelease ? [...HELD_COLUMNS, RELEASE_COLUMN] : HELD_COLUMNS}
        id={(row) => [row.queue, row.group]}
        empty={<Empty title="No work is held" />}
      />
    </Card>
  );
}

/** Messages in doubt have no operation until they are delivered, so no list of operations shows them. */
function HeldAfterRestore({ queue, group, inFull }: { queue?: string; group?: string; inFull: boolean }) {
  const report = useResource<LostInterval>(api(["lost-interval"]));
  const matching = (all: HeldWork[] = []) =>
    all.filter((row) => (!queue || row.queue === queue) && (!group || row.group === group));
  if (inFull) return <Loaded from={report}>{({ groups }) => <HeldGroups groups={matching(groups)} />}</Loaded>;
  const sum = (field: "heldOperations" | "undeliveredInDoubt") =>
    matching(report.data?.groups).reduce((total, row) => total + row[field], 0);
  const [held, undelivered] = [sum("heldOperations"), sum("undeliveredInDoubt")];
  return held + undelivered > 0 ? (
    <Notice tone="warn">
      A restore has left {plural(held, "held operation")} and up to {plural(undelivered, "undelivered message")} in
      doubt. <a href={links.operations({ view: "held", queue, group })}>Review held work →</a>
    </Notice>
  ) : null;
}

export function Operations() {
  const { search, queue, group, after, from, view: name = "inbox" } = params();
  const view = (Object.hasOwn(VIEWS, name) && VIEWS[name]) || INBOX;
  const isArchive = ["failed", "double", "settled"].includes(name);
  const load = async (_: string, signal: AbortSignal) => {
    if (search) return { ...(await findOperations(search, { queue, group }, signal)), nextPage: null };
    const query = { ...view.query, queue, group, from };
    let page = await scan({ ...query, after }, signal, SCAN_MS);
    // A double effect can also be recorded before its operation settles.
    if (name === "double" && !after)
      page = merge(await scan({ ...view.query, queue, group, settled: false }, signal, Infinity), page);
    const nextPage = await findNextPage(page.next, async (after) => {
      const ahead = await get<OperationPage>(api(["operations"], { ...query, after, limit: 1 }), signal);
      return { found: ahead.operations.length > 0 || !!ahead.unreadable, next: ahead.next };
    });
    return { ...page, nextPage };
  };
  const page = useResource(location.search, { load, poll: !search && !isArchive });
  const tabs = Object.fromEntries(Object.entries(VIEWS).map(([name, { title }]) => [name, title]));
  const empty = page.data?.nextPage ? (
    <Empty title="No matches so far">Only a part of the ledger has been searched.</Empty>
  ) : (
    <Empty title="No operations found">
      {search
        ? "The key must match exactly. This does not prove that nothing happened: the record may have expired, or the group may have no contract."
        : view.empty}
    </Empty>
  );
  return (
    <Page title="Operations" note="The ledger records whether each effect happened, did not happen or is unknown.">
      <Filters keep={{ view: params().view }}>
        <Field label="Key, transaction id or provider key" name="search" placeholder="order-4711" />
        <QueueField />
        <Field label="Group" name="group" placeholder="All groups" />
        {isArchive && <Field label="Settled since" name="from" type="datetime-local" />}
      </Filters>
      <Tabs
        label="Views"
        current={search ? "" : name}
        tabs={tabs}
        href={(view) => links.operations({ view, queue, group })}
      />
      <HeldAfterRestore queue={queue} group={group} inFull={!search && name === "held"} />
      <Card title={search ? "Search results" : view.title} note={search ? "open and settled operations" : view.note}>
        <Loaded from={page}>
          {({ operations, nextPage, warning, unreadable }) => (
            <>
              {!!unreadable && (
                <Notice tone="bad">
                  This list is incomplete. Unreadable archive entries: {count(unreadable)}. Run combctl verify.
                </Notice>
              )}
              {warning && (
                <Notice tone="info">
                  <Text value={warning} />
                </Notice>
              )}
              <Table
                rows={operations}
                columns={OPERATION_COLUMNS}
                id={(row) => row.id}
                empty={nextPage ? empty : emptyPage(empty)}
              />
              <KeyPager next={nextPage} />
            </>
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
