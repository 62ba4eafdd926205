// Controls of a consumer group and of one of its partitions.
import { useState } from "preact/hooks";
import { api, see, send, type Seen } from "../api/client";
import type { Cursor, Diagnosis, Group, GroupStatus } from "../api/types";
import { Checkbox, Field, Select, type Values } from "../components/forms";
import { Facts, Notice } from "../components/layout";
import { Code, Text } from "../components/text";
import { groupName, limitsText, plural } from "../format";
import { inputNumber, inputText } from "../options";
import { groupPath, seeGroup } from "./group";
import { ConfirmSeen } from "./seen";

const PAUSES = { "": "Until resumed", "15m": "15 minutes", "1h": "1 hour", "4h": "4 hours", time: "Until a time" };

const Subject = ({ group }: { group: Group }) => (
  <>
    <Code value={groupName(group.name)} /> in <Code value={group.queue} />
  </>
);

export function Pause({ group }: { group: Group }) {
  const [length, setLength] = useState("");
  const run = async ({ length, until = length, reason }: Values, { revision }: Seen<unknown>) => {
    const body = { until: until || undefined, reason: reason || undefined };
    await send("POST", api([...groupPath(group), "pause"]), body, revision);
    return `Paused ${groupName(group.name)}.`;
  };
  return (
    <ConfirmSeen
      title="Pause consumer group"
      verb="Pause"
      read={() => seeGroup(group)}
      isShown={({ paused }) => !paused}
      run={run}
    >
      {() => (
        <>
          <p>
            The workers of <Subject group={group} /> receive no more messages. Running leases can finish. Pushes, other
            groups and the expiry of messages continue.
          </p>
          <Select label="Duration" name="length" options={PAUSES} onChange={setLength} />
          {length === "time" && (
            <Field label="Resume at" name="until" type="datetime-local" required hint="In your time zone." />
          )}
          <Field label="Reason" name="reason" hint="Shown to everyone who inspects the group." />
        </>
      )}
    </ConfirmSeen>
  );
}

export function Resume({ group }: { group: Group }) {
  const run = async (_: Values, { revision }: Seen<unknown>) => {
    await send("POST", api([...groupPath(group), "resume"]), {}, revision);
    return `Resumed ${groupName(group.name)}.`;
  };
  return (
    <ConfirmSeen
      title="Resume consumer group"
      verb="Resume"
      read={() => seeGroup(group)}
      isShown={({ paused }) => paused}
      run={run}
    >
      {({ pausedBy, pauseReason, limits }) => (
        <>
          <p>
            The workers of <Subject group={group} /> receive messages again.
          </p>
          <Facts
            of={{
              "Paused by": pausedBy && <Text value={pausedBy} />,
              Reason: pauseReason && <Text value={pauseReason} />,
              Backlog: group.lag !== null && plural(group.lag, "message"),
              Limits: limitsText(limits) || "None; the backlog is delivered at full speed",
            }}
          />
        </>
      )}
    </ConfirmSeen>
  );
}

const [RATE, CONCURRENCY] = ["Messages per second", "Partitions leased at once"];

export function EditLimits({ group }: { group: Group }) {
  const run = async ({ rate, concurrency }: Values, { revision }: Seen<unknown>) => {
    const body = {
      ratePerSecond: inputNumber(RATE, rate, { whole: false }),
      concurrency: inputNumber(CONCURRENCY, concurrency),
    };
    if (Object.values(body).some((limit) => limit !== null && limit <= 0))
      throw new Error("A limit must be above 0. To deliver nothing, pause the group.");
    const { limits } = await send<GroupStatus>("PUT", api([...groupPath(group), "limits"]), body, revision);
    const text = limitsText(limits);
    return text ? `Limited ${groupName(group.name)} to ${text}.` : `Removed the limits of ${groupName(group.name)}.`;
  };
  return (
    <ConfirmSeen title="Limit consumer group" verb="Save" read={() => seeGroup(group)} run={run}>
      {({ limits }) => (
        <>
          <p>
            The limits apply to all workers of <Subject group={group} /> together. Clear a field to remove its limit.
          </p>
          <div class="field-grid">
            <Field label={RATE} name="rate" placeholder="Unlimited" defaultValue={inputText(limits.ratePerSecond)} />
            <Field
              label={CONCURRENCY}
              name="concurrency"
              placeholder="Unlimited"
              defaultValue={inputText(limits.concurrency)}
            />
          </div>
        </>
      )}
    </ConfirmSeen>
  );
}

interface Target {
  group: Group;
  cursor: Cursor;
}

/** The properties of a dialog about the first message of a partition. */
function onHead({ group, cursor }: Target, action: string, done: string, body: (values: Values) => object) {
  const path = [...groupPath(group), "partitions", cursor.partition];
  return {
    read: () => see<Diagnosis>(api(path)),
    isShown: (head: Diagnosis) => head.headOffset === cursor.headOffset,
    run: async (values: Values, { revision }: Seen<Diagnosis>) => {
      const { changed } = await send<{ changed: boolean }>("POST", api([...path, action]), body(values), revision);
      if (!changed)
        throw new Error(`Partition ${cursor.partition} is no longer in that state, so nothing was changed.`);
      return done;
    },
  };
}

const Head = ({ group, cursor, head }: Target & { head: Diagnosis }) => (
  <Facts
    of={{
      Group: <Subject group={group} />,
      Partition: <Code value={cursor.partition} />,
      Offset: head.headOffset,
      Attempts: head.attempts,
      "Last error": head.lastError && <Code value={head.lastError} />,
    }}
  />
);

export function RetryNow(target: Target) {
  const done = `Ended the backoff of partition ${target.cursor.partition}.`;
  return (
    <ConfirmSeen title="Retry now" verb="Retry" {...onHead(target, "retry", done, () => ({}))}>
      {(head) => (
        <>
          <p>Ends the backoff, so the next pop can deliver the message. Another failure uses another retry.</p>
          <Head {...target} head={head} />
        </>
      )}
    </ConfirmSeen>
  );
}

export function ReleaseLease(target: Target) {
  const { partition, leaseHolder } = target.cursor;
  const body = () => ({ leaseId: leaseHolder?.leaseId });
  const done = `Released the lease of partition ${partition}.`;
  return (
    <ConfirmSeen title="Release lease" verb="Release" danger {...onHead(target, "release", done, body)}>
      {(head) => (
        <>
          <Notice tone="warn">
            {target.group.contract
              ? "The worker loses its lease. An open attempt becomes indeterminate, as if the lease had expired."
              : "The unacknowledged messages are delivered again. If the worker is still running, they can be processed twice."}
          </Notice>
          <Head {...target} head={head} />
        </>
      )}
    </ConfirmSeen>
  );
}

export function DeadLetterFirst(target: Target) {
  const { partition, headOffset } = target.cursor;
  const body = ({ reason, force }: Values) => ({ reason: reason || undefined, force: !!force });
  const done = `Dead-lettered offset ${headOffset} of partition ${partition}.`;
  return (
    <ConfirmSeen
      title="Dead-letter the first message"
      verb="Dead-letter"
      danger
      {...onHead(target, "dead-letter", done, body)}
    >
      {(head) => (
        <>
          <Notice tone="warn">
            The partition continues without this message. You can replay it later, but it then arrives out of order.
          </Notice>
          <Head {...target} head={head} />
          <Field label="Reason" name="reason" hint="Stored with the dead letter." />
          <Checkbox name="force">
            End the lease if a worker holds the message. That worker may still process it.
          </Checkbox>
        </>
      )}
    </ConfirmSeen>
  );
}
