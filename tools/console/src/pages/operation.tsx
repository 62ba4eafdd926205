// One operation: its statement, timeline and record, and the decisions that are possible.
import { api, get } from "../api/client";
import { useResource } from "../api/resource";
import type { Evidence, HistoryEvent, Operation, Statement } from "../api/types";
import { Action } from "../components/dialog";
import { Card, Facts, Loaded, Notice, Page } from "../components/layout";
import { Copy, Download } from "../components/payload";
import { Code, GroupLink, Link, QueueLink, State, Text, Time, toneOf } from "../components/text";
import { awaitedStep, Decide, Reconcile } from "../dialogs/operation";
import { plural, words } from "../format";
import { links } from "../router";
import { usePermissions } from "../session";
import { OperationState } from "./operations";

interface Details {
  operation: Operation;
  statement: Statement;
}

const RECONCILABLE = ["received", "reserved", "pending_effect", "effect_indeterminate"];
const TERMINABLE = [...RECONCILABLE, "conflicting", "attempt_open"];
const EVENT_FIELDS = {
  attemptId: "attempt id",
  resultId: "result",
  source: "source",
  reference: "reference",
  by: "by",
  subject: "signed in as",
} as const;

async function load(id: string, signal: AbortSignal): Promise<Details> {
  const [operation, statement] = await Promise.all([
    get<Operation>(api(["operations", id], { keys: true }), signal),
    get<Statement>(api(["operations", id, "statement"]), signal),
  ]);
  return { operation, statement };
}

function Decisions({ operation, statement }: Details) {
  const can = usePermissions();
  const { state, reconciler } = operation;
  const awaited = awaitedStep(operation);
  const recordStep = awaited && can.write && (
    <Action label={awaited === "commit" ? "Record local commit" : "Record failure step"} kind="primary">
      <Decide operation={operation} step={awaited} />
    </Action>
  );
  if (!can.reconcile || !can.actFor(reconciler)) {
    return state === "effect_indeterminate" ? (
      <span class="muted">
        A decision needs a token with the reconcile permission
        {reconciler && (
          <>
            {" "}
            for <Code value={reconciler} />
          </>
        )}
        .
      </span>
    ) : (
      <>{recordStep}</>
    );
  }
  return (
    <>
      {recordStep}
      {RECONCILABLE.includes(state) && (
        <Action label="Reconcile" kind="primary">
          <Reconcile operation={operation} contract={statement.contract?.contract} />
        </Action>
      )}
      {TERMINABLE.includes(state) && (
        <Action label="Terminate" kind="danger">
          <Decide operation={operation} step="terminate" />
        </Action>
      )}
      {state === "terminal_failure" && (
        <Action label="Reopen">
          <Decide operation={operation} step="reopen" />
        </Action>
      )}
      {!RECONCILABLE.includes(state) && state !== "conflicting" && (
        <Action label="Record a result">
          <Decide operation={operation} step="found" />
        </Action>
      )}
      {(state === "terminal_failure" || operation.verdict === "double_effect") && (
        <Action label="Record compensation">
          <Decide operation={operation} step="compensate" />
        </Action>
      )}
    </>
  );
}

function TimelineEntry({ entry }: { entry: HistoryEvent }) {
  const fields = (Object.keys(EVENT_FIELDS) as (keyof typeof EVENT_FIELDS)[]).filter((field) => entry[field]);
  return (
    <li class={toneOf(entry.event)}>
      <div>
        <strong>{words(entry.event.replace("reconciled_", "reconciled: "))}</strong>
        {entry.reason && (
          <p>
            <Text value={entry.reason} />
          </p>
        )}
        <p class="muted">
          {fields.map((field, index) => (
            <>
              {index > 0 && " · "}
              {EVENT_FIELDS[field]} <Code value={entry[field]} />
            </>
          ))}
        </p>
      </div>
      <Time value={entry.at} utc />
    </li>
  );
}

const Result = ({ evidence }: { evidence: Evidence }) => (
  <p>
    {evidence.kind ? words(evidence.kind) : <Code value={evidence.resultId ?? "(no result id)"} />}
    {evidence.source && (
      <>
        {" "}
        from <Text value={evidence.source} />
      </>
    )}
    {evidence.sourceAssumed && " (assumed from the contract)"}
  </p>
);

function RecordFacts({ operation }: { operation: Operation }) {
  const { queue, group, messages = [], deadLetters = [], heartbeat } = operation;
  const text = (value?: string) => value && <Text value={value} />;
  return (
    <Facts
      of={{
        State: (
          <>
            <OperationState operation={operation} state={operation.state} />
            {operation.inLane && " in the review queue"}
          </>
        ),
        "Required effect": text(operation.requiredEffect),
        Evidence: operation.evidence ? <Result evidence={operation.evidence} /> : "None",
        Anomalies:
          operation.anomalies.length > 0 && operation.anomalies.map((evidence) => <Result evidence={evidence} />),
        "Conflicts with": operation.conflictsWith && (
          <Link href={links.operation(operation.conflictsWith)} text={operation.conflictsWith} />
        ),
        "Provider key": (
          <>
            <Code value={operation.providerKey} /> <Copy text={operation.providerKey} />
          </>
        ),
        Owner: text(operation.reconciler),
        Queue: <QueueLink name={queue} />,
        Group: <GroupLink queue={queue} name={group} />,
        Messages: messages.length
          ? messages.map((message) => (
              <p>
                <Link href={links.message({ ...message, queue })} text={message.transactionId} />
              </p>
            ))
          : "No longer retained",
        "Dead letters":
          deadLetters.length > 0 &&
          deadLetters.map(({ id, partitionId, offset }) => {
            const message = messages.find(
              (row) => row.partitionId === partitionId && row.offset === offset,
            )?.transactionId;
            return (
              <p>
                <Link href={links.deadLetters({ queue, letter: id, message })} text={id} />
              </p>
            );
          }),
        Attempts: operation.attempts,
        Fence: operation.fence,
        Heartbeat: heartbeat && (
          <>
            <Time value={heartbeat.at} /> {text(heartbeat.progress)}
          </>
        ),
        "Contract version": operation.contractVersion,
        "Schema version": text(operation.schemaVersion),
        "Kept until": operation.retentionExpiresAt && <Time value={operation.retentionExpiresAt} utc />,
      }}
    />
  );
}

export function OperationPage({ id }: { id: string }) {
  const resource = useResource(id, { load });
  const { data } = resource;
  return (
    <Page
      title={data?.operation.key ?? "Operation"}
      note={<a href="/operations">← All operations</a>}
      actions={data && <Decisions {...data} />}
    >
      <Loaded from={resource}>
        {({ operation, statement }) => (
          <>
            <Card
              title="Statement"
              note={<State value={statement.verdict} />}
              actions={
                <>
                  <Copy text={statement.statement} />
                  <Download name={`statement-${operation.id}.json`} text={JSON.stringify(statement, null, 2)} />
                </>
              }
            >
              <p class="statement">
                <Text value={statement.statement} />
              </p>
            </Card>
            <div class="columns">
              <Card
                title="Timeline"
                note={
                  !!operation.historyOmitted && `${plural(operation.historyOmitted, "event")} omitted from the middle`
                }
              >
                {!!operation.notRecorded?.length && (
                  <Notice tone="info">
                    An older version of Comb did not record: {operation.notRecorded.join(", ")}.
                  </Notice>
                )}
                <ol class="timeline">
                  {operation.history?.map((entry) => (
                    <TimelineEntry entry={entry} />
                  ))}
                </ol>
              </Card>
              <Card title="Record">
                <RecordFacts operation={operation} />
              </Card>
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}
