// Decisions about an operation. They name the attempt and fence that the user saw, so the daemon rejects stale ones.
import { useState } from "preact/hooks";
import { api, send } from "../api/client";
import type { Contract, Operation } from "../api/types";
import { Confirm } from "../components/dialog";
import { Field, type Values } from "../components/forms";
import { Facts, Notice } from "../components/layout";
import { Code, Text, Time } from "../components/text";
import { useIdentity } from "../session";

function record(operation: Operation, step: string, values: Values) {
  const fields = Object.entries(values).map(([name, value]) => [name, value?.trim() || undefined] as const);
  const seen = step !== "compensate" && { fence: operation.fence, attemptId: operation.attempt?.id };
  return send("POST", api(["operations", operation.id, step]), { ...Object.fromEntries(fields), ...seen });
}

function DecidedBy({ name, operation }: { name: string; operation: Operation }) {
  const { subject } = useIdentity();
  return (
    <Field
      label="Decided by"
      name={name}
      required
      defaultValue={operation.reconciler ?? subject ?? ""}
      hint={subject ? `The ledger also records that you are signed in as ${subject}.` : undefined}
    />
  );
}

export function Reconcile({ operation, contract }: { operation: Operation; contract?: Contract }) {
  const [outcome, setOutcome] = useState("");
  const lookup = contract?.indeterminate?.lookup;
  const run = async (values: Values) => {
    await record(operation, "reconcile", values);
    return `Recorded that the effect ${outcome.replaceAll("_", " ")}.`;
  };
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
          Key: operation.key && <Code value={operation.key} />,
          "Provider key": <Code value={operation.providerKey} />,
          "How to check": lookup && <Text value={lookup} />,
        }}
      />
      <fieldset>
        <legend>What do the provider's records show?</legend>
        {choice("happened", "The effect happened")}
        {choice("did_not_happen", "The effect did not happen")}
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
      {outcome === "did_not_happen" && (
        <Notice tone="warn">
          A worker will try again, unless no attempts are left. If the effect did happen, it will happen twice.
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
        required={outcome === "did_not_happen"}
        hint="Kept in the ledger. Do not include personal data."
      />
      <DecidedBy name="reconciler" operation={operation} />
    </Confirm>
  );
}

const DECISIONS = {
  terminate: {
    verb: "Terminate",
    done: "Terminated the operation.",
    consequence:
      "No further attempt is allowed, and the message is dead-lettered or parked. This undoes nothing: an unknown outcome stays unknown.",
  },
  reopen: {
    verb: "Reopen",
    done: "Reopened the operation.",
    consequence:
      "Attempts are allowed again and the failure count is reset. An unknown outcome must still be reconciled, and a dead letter replayed.",
  },
  compensate: {
    verb: "Compensate",
    done: "Recorded the compensation.",
    consequence:
      "This permanently records a correction that you have already made, such as a refund. Comb does not call the provider.",
  },
};

export function Decide({ operation, step }: { operation: Operation; step: keyof typeof DECISIONS }) {
  const { verb, done, consequence } = DECISIONS[step];
  return (
    <Confirm
      title={`${verb} operation`}
      verb={verb}
      danger={step === "terminate"}
      run={(values) => record(operation, step, values).then(() => done)}
    >
      <Notice tone="warn">{consequence}</Notice>
      {step === "compensate" && (
        <Field label="Result id" name="resultId" required hint="The provider's id, such as a refund id." />
      )}
      <Field label="Reason" name="reason" required />
      <DecidedBy name="by" operation={operation} />
    </Confirm>
  );
}
