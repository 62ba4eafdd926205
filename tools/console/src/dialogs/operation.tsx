// Decisions about an operation. They name the revision that the user saw, so the daemon applies them as stated or not at all.
import { useState } from "preact/hooks";
import { api, send } from "../api/client";
import type { Contract, Operation } from "../api/types";
import { Confirm } from "../components/dialog";
import { Field, type Values } from "../components/forms";
import { Facts, Notice } from "../components/layout";
import { Code, Text, Time } from "../components/text";
import { useIdentity } from "../session";

/** The step of the application that an operator can record in its place. */
export function awaitedStep(operation: Operation) {
  if (operation.failureStepDue) return "conclude";
  const isMissing = operation.evidence && operation.localCommitRequired && !operation.localCommittedAt;
  return isMissing ? "commit" : undefined;
}

function fieldsOf(operation: Operation, step: string, values: Values) {
  const fields = Object.entries(values).map(([name, value]) => [name, value?.trim() || undefined] as const);
  const isAboutAttempt = ["reconcile", "terminate", "reopen"].includes(step);
  const attempt = isAboutAttempt && { fence: operation.fence, attemptId: operation.attempt?.id };
  return { ...Object.fromEntries(fields), ...attempt, revision: operation.revision };
}

/** Takes a step, and returns `done` only if it has changed the record. */
async function record(operation: Operation, step: string, values: Values, done: string) {
  const url = api(["operations", operation.id, step]);
  const after = await send<{ unchanged?: boolean; verdict: string }>("POST", url, fieldsOf(operation, step, values));
  if (after.unchanged) throw new Error("Nothing was recorded, because the operation already has this.");
  return after.verdict === "double_effect" ? `${done} The operation has a double effect.` : done;
}

/** Both steps are in one transaction, so that no worker can attempt the effect between them. */
async function cancel(operation: Operation, { reconciler, reason }: Values) {
  const operationId = operation.id;
  const absence = fieldsOf(operation, "reconcile", { outcome: "did_not_happen", reconciler, reason });
  const steps = [
    { operationId, step: "reconcile", ...absence },
    { operationId, step: "terminate", by: reconciler?.trim(), reason: reason?.trim() },
  ];
  const { success, error } = await send<{ success: boolean; error?: string }>("POST", api(["transaction"]), { steps });
  if (!success) throw new Error(`Nothing was recorded: ${error}`);
  return "Recorded that the effect did not happen, and terminated the operation.";
}

export function DecidedBy({ name, owner }: { name: string; owner?: string | null }) {
  const { subject } = useIdentity();
  return (
    <Field
      label="Decided by"
      name={name}
      required
      defaultValue={owner || subject || ""}
      hint={subject ? `The ledger also records that you are signed in as ${subject}.` : undefined}
    />
  );
}

function summaryOf({ key, evidence, anomalies }: Operation) {
  const results = [evidence, ...anomalies].flatMap((result) => result?.resultId ?? []);
  return {
    Key: key && <Code value={key} />,
    "Results on record": results.length > 0 && <Code value={results.join(", ")} />,
  };
}

export function Reconcile({ operation, contract }: { operation: Operation; contract?: Contract }) {
  const [outcome, setOutcome] = useState("");
  const lookup = contract?.indeterminate?.lookup;
  const run = (values: Values) =>
    outcome === "cancel"
      ? cancel(operation, values)
      : record(operation, "reconcile", values, `Recorded that the effect ${outcome.replaceAll("_", " ")}.`);
  const choice = (value: string, label: string) => (
    <label class="choice">
      <input type="radio" name="outcome" value={value} required onChange={() => setOutcome(value)} />
      {label}
    </label>
  );
  return (
    <Confirm title="Reconcile operation" verb="Record outcome" run={run}>
      <Facts
        of={{
          ...summaryOf(operation),
          "Provider key": <Code value={operation.providerKey} />,
          "How to check": lookup && <Text value={lookup} />,
        }}
      />
      {operation.held && (
        <Notice tone="info">
          This operation is held after a restore. Also check whether your application cancelled it in the lost interval.
        </Notice>
      )}
      <fieldset>
        <legend>What do the provider's records show?</legend>
        {choice("happened", "The effect happened")}
        {operation.state === "effect_indeterminate" && (
          <>
            {choice("did_not_happen", "It did not happen, so try again")}
            {choice("cancel", "It did not happen, and do not retry")}
          </>
        )}
      </fieldset>
      {outcome === "happened" && (
        <>
          <Notice tone="warn">The effect will never be attempted again. This cannot be undone.</Notice>
          <div class="field-grid">
            <Field
              label="Result id"
              name="resultId"
              required={contract?.evidence?.requireResultId}
              hint="The provider's id, such as a charge id."
            />
            <Field
              label="Source"
              name="source"
              defaultValue={contract?.evidence?.source ?? ""}
              hint="The system that you checked."
            />
          </div>
        </>
      )}
      {(outcome === "did_not_happen" || outcome === "cancel") && (
        <Notice tone="warn">
          {outcome === "cancel"
            ? "The operation is terminated without another attempt. If it has a failure step, a worker runs that."
            : "A worker will try again, unless no attempts are left, even if the work was cancelled. If the effect did happen, it will happen twice."}
          {operation.attempt?.callBefore && (
            <>
              {" "}
              The call may be in progress until <Time value={operation.attempt.callBefore} />; check after that time.
            </>
          )}
        </Notice>
      )}
      <Field
        label="Reason"
        name="reason"
        required={outcome !== "happened"}
        hint="Kept in the ledger. Do not include personal data."
      />
      <DecidedBy name="reconciler" owner={operation.reconciler} />
    </Confirm>
  );
}

const DECISIONS = {
  terminate: {
    title: "Terminate operation",
    verb: "Terminate",
    done: "Terminated the operation.",
    consequence:
      "No further attempt is allowed, and the message is dead-lettered or parked. This undoes nothing: an unknown outcome stays unknown.",
  },
  reopen: {
    title: "Reopen operation",
    verb: "Reopen",
    done: "Reopened the operation.",
    consequence:
      "Attempts are allowed again and the failure count is reset. An unknown outcome must still be reconciled, and a dead letter replayed.",
  },
  compensate: {
    title: "Compensate operation",
    verb: "Compensate",
    done: "Recorded the compensation.",
    consequence:
      "This permanently records a correction that you have already made, such as a refund. Comb does not call the provider.",
  },
  found: {
    title: "Record a result",
    verb: "Record result",
    done: "Recorded the result.",
    consequence:
      "Use this for a result that the provider has and the record lacks. A second result id marks the operation as a double effect. This cannot be undone.",
  },
  commit: {
    title: "Record local commit",
    verb: "Record commit",
    done: "Recorded the local commit.",
    consequence:
      "First store the result in your application by hand. Workers then acknowledge the message without running their own local commit.",
  },
  conclude: {
    title: "Record failure step",
    verb: "Record step",
    done: "Recorded the failure step.",
    consequence:
      "First handle the failure in your application by hand. Workers then skip their failure step, and the message is dead-lettered or parked.",
  },
};

export function Decide({ operation, step }: { operation: Operation; step: keyof typeof DECISIONS }) {
  const { title, verb, done, consequence } = DECISIONS[step];
  return (
    <Confirm
      title={title}
      verb={verb}
      danger={step === "terminate" || step === "found"}
      run={(values) => record(operation, step, values, done)}
    >
      <Facts of={summaryOf(operation)} />
      <Notice tone="warn">{consequence}</Notice>
      {step === "compensate" && (
        <Field label="Result id" name="resultId" required hint="The provider's id, such as a refund id." />
      )}
      {step === "found" ? (
        <Field label="Result id" name="resultId" required hint="The provider's id, such as a charge id." />
      ) : (
        <Field label="Reason" name="reason" required />
      )}
      <DecidedBy name={step === "found" ? "reconciler" : "by"} owner={operation.reconciler} />
    </Confirm>
  );
}
