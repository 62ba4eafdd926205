// Why a partition does not advance, and what each consumer group has done with a message.
import type { Diagnosis, Message, MessageGroup } from "../api/types";
import { plural, visible, words } from "../format";
import { links } from "../router";
import { Badge, Code, GroupLink, Link, State, Text, Time, type Tone } from "./text";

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

const Caveats = ({ of = [] }: { of?: string[] }) => (
  <>
    {of.map((caveat) => (
      <p class="muted">{caveat.replace(/^./, (first) => first.toUpperCase())}.</p>
    ))}
  </>
);

/** The status of a message, and why it is not certain. */
export const MessageStatus = ({ message }: { message: Message }) => (
  <>
    <State value={message.status} />
    <Caveats of={message.caveats} />
  </>
);

/** The replays of a message's dead letters, or nothing if it has none. */
export const replaysOf = ({ replays }: Message) =>
  replays?.map((replay) => (
    <p>
      <Link href={links.message(replay)} text={`${replay.queue}/${replay.partition}, offset ${replay.offset}`} />{" "}
      <State value={replay.status} /> <Time value={replay.createdAt} />
    </p>
  ));

function GroupState({ message, group }: { message: Message; group: MessageGroup }) {
  const replay = message.replays?.find(({ transactionId }) => transactionId === group.replayedAs);
  const { queue, transactionId, offset } = replay ?? message;
  const operation = message.operations?.find((operation) => operation.group === group.name);
  const delivery = group.consumed ? null : group.delivery;
  return (
    <li>
      <div class="actions">
        <strong>
          <GroupLink queue={message.queue} name={group.name} />
        </strong>
        <State value={group.state} />
        {replay && <span class="muted">after a replay</span>}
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
      <Caveats of={group.caveats?.filter((caveat) => !message.caveats?.includes(caveat))} />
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
