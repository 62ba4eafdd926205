// Why a partition does not advance, and what each consumer group has done with a message.
import type { Diagnosis, Message, MessageGroup } from "../api/types";
import { plural, visible, words } from "../format";
import { links } from "../router";
import { Badge, Code, GroupLink, State, Text, Time, type Tone } from "./text";

const REASONS: Record<string, [Tone, string?]> = {
  caught_up: ["good"],
  leased: ["info"],
  leases_expiring: ["warn", "Workers do not acknowledge in time"],
  backoff: ["warn"],
  retrying: ["warn"],
  delayed: ["plain", "Held back by the queue's options"],
  rate_limited: ["info"],
  concurrency_limited: ["info"],
  awaiting_decision: ["warn"],
  no_worker: ["warn", "No worker is popping"],
  ready: ["plain", "Waits for the next pop"],
};

export const Reason = ({ of: { reason, stuck } }: { of: Diagnosis }) => (
  <Badge tone={stuck ? "bad" : REASONS[reason]?.[0]}>{words(reason)}</Badge>
);

export function Explanation({ of }: { of: Diagnosis }) {
  const { reason, expiredLeases, lastError, nextRetryAt, leaseExpiresAt, leaseHolder: holder, operationId } = of;
  return (
    <div class="explanation">
      {lastError && (
        <p class="clamp" title={visible(lastError)}>
          Last error: <Code value={lastError} />
        </p>
      )}
      <p class="muted">
        {[REASONS[reason]?.[1], expiredLeases > 0 && `${plural(expiredLeases, "lease")} expired`]
          .filter(Boolean)
          .join("; ")}
      </p>
      {nextRetryAt && (
        <p>
          {reason === "backoff" ? "Next retry" : "Next delivery"} <Time value={nextRetryAt} />
        </p>
      )}
      {leaseExpiresAt && (
        <p>
          Lease ends <Time value={leaseExpiresAt} />
        </p>
      )}
      {holder && (
        <p title={`Lease ${holder.leaseId}`}>
          {leaseExpiresAt ? "Held by" : "Last held by"}{" "}
          <Text value={[holder.subject, holder.address].filter(Boolean).join(" at ") || `lease ${holder.leaseId}`} />
        </p>
      )}
      {operationId && <a href={links.operation(operationId)}>Current operation →</a>}
    </div>
  );
}

function GroupState({ message, group }: { message: Message; group: MessageGroup }) {
  const { queue, transactionId, offset = 0 } = message;
  const operation = message.operations?.find((operation) => operation.group === group.name);
  const delivery = group.consumed ? null : group.delivery;
  return (
    <li>
      <div class="actions">
        <strong>
          <GroupLink queue={queue} name={group.name} />
        </strong>
        <State value={group.state ?? "completed"} />
        {delivery && <Reason of={delivery} />}
        {group.deadLetterId && (
          <a href={links.deadLetters({ queue, transactionId, letter: group.deadLetterId, message: transactionId })}>
            Open dead letter →
          </a>
        )}
        {operation && (
          <a href={links.operation(operation.operationId)}>Operation: {words(operation.state).toLowerCase()} →</a>
        )}
      </div>
      {delivery && (
        <>
          <p class="muted">
            {(delivery.headOffset ?? offset) < offset
              ? group.state === "pending" && `Waits for the message at offset ${delivery.headOffset}`
              : delivery.attempts > 0 && plural(delivery.attempts, "attempt")}
          </p>
          <Explanation
            of={delivery.operationId === operation?.operationId ? { ...delivery, operationId: null } : delivery}
          />
        </>
      )}
    </li>
  );
}

export function GroupStates({ message }: { message: Message }) {
  if (!message.consumerGroups?.length) return <p class="muted">No consumer group reads this message.</p>;
  return (
    <ul class="group-states" aria-label="Consumer groups">
      {message.consumerGroups.map((group) => (
        <GroupState key={group.name} message={message} group={group} />
      ))}
    </ul>
  );
}
