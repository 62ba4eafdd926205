// Controls of a consumer group and of one of its partitions.
import { useState } from "preact/hooks";
import { api, send } from "../api/client";
import type { Cursor, Group, GroupStatus } from "../api/types";
import { Confirm } from "../components/dialog";
import { Checkbox, Field, Select, type Values } from "../components/forms";
import { Facts, Notice } from "../components/layout";
import { Code } from "../components/text";
import { groupName, limitsText, plural } from "../format";
import { inputText, inputValue } from "../options";
import { groupPath } from "./group";

const PAUSES = { "": "Until resumed", "15m": "15 minutes", "1h": "1 hour", "4h": "4 hours", time: "Until a time" };

const Subject = ({ group }: { group: Group }) => (
  <>
    <Code value={groupName(group.name)} /> in <Code value={group.queue} />
  </>
);

export function Pause({ group }: { group: Group }) {
  const [length, setLength] = useState("");
  const run = async ({ length, until = length, reason }: Values) => {
    await send("POST", api([...groupPath(group), "pause"]), { until: until || undefined, reason: reason || undefined });
    return `Paused ${groupName(group.name)}.`;
  };
  return (
    <Confirm title="Pause consumer group" verb="Pause" run={run}>
      <p>
        The workers of <Subject group={group} /> receive no more messages. Running leases can finish. Pushes, other
        groups and the expiry of messages continue.
      </p>
      <Select label="Duration" name="length" options={PAUSES} onChange={setLength} />
      {length === "time" && (
        <Field label="Resume at" name="until" type="datetime-local" required hint="In your time zone." />
      )}
      <Field label="Reason" name="reason" hint="Shown to everyone who inspects the group." />
    </Confirm>
  );
}

export function Resume({ group, status }: { group: Group; status: GroupStatus }) {
  const run = async () => {
    await send("POST", api([...groupPath(group), "resume"]), {});
    return `Resumed ${groupName(group.name)}.`;
  };
  return (
    <Confirm title="Resume consumer group" verb="Resume" run={run}>
      <p>
        The workers of <Subject group={group} /> receive messages again.
      </p>
      <Facts
        of={{
          Backlog: group.lag !== null && plural(group.lag, "message"),
          Limits: limitsText(status.limits) || "None; the backlog is delivered at full speed",
        }}
      />
    </Confirm>
  );
}

export function EditLimits({ group, status: { limits } }: { group: Group; status: GroupStatus }) {
  const run = async ({ rate, concurrency }: Values) => {
    const body = { ratePerSecond: inputValue(rate), concurrency: inputValue(concurrency) };
    const text = limitsText((await send<GroupStatus>("PUT", api([...groupPath(group), "limits"]), body)).limits);
    return text ? `Limited ${groupName(group.name)} to ${text}.` : `Removed the limits of ${groupName(group.name)}.`;
  };
  return (
    <Confirm title="Limit consumer group" verb="Save" run={run}>
      <p>
        The limits apply to all workers of <Subject group={group} /> together. Clear a field to remove its limit.
      </p>
      <div class="field-grid">
        <Field
          label="Messages per second"
          name="rate"
          placeholder="Unlimited"
          defaultValue={inputText(limits.ratePerSecond)}
        />
        <Field
          label="Partitions leased at once"
          name="concurrency"
          placeholder="Unlimited"
          defaultValue={inputText(limits.concurrency)}
        />
      </div>
    </Confirm>
  );
}

interface Target {
  group: Group;
  cursor: Cursor;
}

async function control({ group, cursor }: Target, action: string, body: object, done: string) {
  const url = api([...groupPath(group), "partitions", cursor.partition, action]);
  const { changed } = await send<{ changed: boolean }>("POST", url, body);
  return changed ? done : `Nothing was changed: partition ${cursor.partition} is no longer in that state.`;
}

const Head = ({ group, cursor }: Target) => (
  <Facts
    of={{
      Group: <Subject group={group} />,
      Partition: <Code value={cursor.partition} />,
      Offset: cursor.headOffset,
      Attempts: cursor.attempts,
      "Last error": cursor.lastError && <Code value={cursor.lastError} />,
    }}
  />
);

export function RetryNow(target: Target) {
  const run = () => control(target, "retry", {}, `Ended the backoff of partition ${target.cursor.partition}.`);
  return (
    <Confirm title="Retry now" verb="Retry" run={run}>
      <p>Ends the backoff, so the next pop can deliver the message. Another failure uses another retry.</p>
      <Head {...target} />
    </Confirm>
  );
}

export function ReleaseLease(target: Target) {
  const { partition, leaseHolder } = target.cursor;
  const run = () =>
    control(target, "release", { leaseId: leaseHolder?.leaseId }, `Released the lease of partition ${partition}.`);
  return (
    <Confirm title="Release lease" verb="Release" danger run={run}>
      <Notice tone="warn">
        {target.group.contract
          ? "The worker loses its lease. An open attempt becomes indeterminate, as if the lease had expired."
          : "The unacknowledged messages are delivered again. If the worker is still running, they can be processed twice."}
      </Notice>
      <Head {...target} />
    </Confirm>
  );
}

export function DeadLetterFirst(target: Target) {
  const { partition, headOffset: offset } = target.cursor;
  const run = ({ reason, force }: Values) =>
    control(
      target,
      "dead-letter",
      { offset, reason: reason || undefined, force: !!force },
      `Dead-lettered offset ${offset} of partition ${partition}.`,
    );
  return (
    <Confirm title="Dead-letter the first message" verb="Dead-letter" danger run={run}>
      <Notice tone="warn">
        The partition continues without this message. You can replay it later, but it then arrives out of order.
      </Notice>
      <Head {...target} />
      <Field label="Reason" name="reason" hint="Stored with the dead letter." />
      <Checkbox name="force">End the lease if a worker holds the message. That worker may still process it.</Checkbox>
    </Confirm>
  );
}
