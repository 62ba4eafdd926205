// Changes to a queue: create, configure, push and delete.
import { api, send } from "../api/client";
import type { Queue } from "../api/types";
import { Confirm } from "../components/dialog";
import { Field, type Values } from "../components/forms";
import { Notice } from "../components/layout";
import { Code } from "../components/text";
import { plural, visible } from "../format";
import { links, navigate } from "../router";

/** The options that can be edited. The daemon reports others, which are shown read-only. */
export const OPTIONS: Record<string, string> = {
  leaseTime: "Seconds that a consumer has to acknowledge",
  retryLimit: "Redeliveries before a failure is dead-lettered",
  retryScope: "What retryLimit counts: batch or message",
  retryBackoff: 'Delay after a failure, such as {"initialMs":1000}',
  maxDeliveries: "Maximum deliveries of a message; 0 is unlimited",
  maxBacklog: 'Rejects pushes above, such as {"messages":100000}',
  deadLetterQueue: "Keep exhausted messages as dead letters",
  dlqAfterMaxRetries: "The same; messages are dropped if both are false",
  delayedProcessing: "Seconds before a message can be delivered",
  windowBuffer: "Seconds without a push before delivery",
  dedupWindowSeconds: "How long a transaction id counts as a duplicate",
  retentionEnabled: "Enables the two retention periods",
  retentionSeconds: "Maximum age of any message; 0 is unlimited",
  completedRetentionSeconds: "Maximum age of an acknowledged message",
  maxWaitTimeSeconds: "Maximum age, regardless of retentionEnabled",
  partitionIdleSeconds: "Seconds until an empty partition is removed; 0 is never",
  encryptionEnabled: "Encrypts new payloads if the daemon has a key",
  namespace: "Label for pops by namespace",
  task: "Label for pops by task",
};

export const optionText = (value: unknown) =>
  value == null ? "" : typeof value === "string" ? value : JSON.stringify(value);

function optionValue(name: string, text = ""): unknown {
  if (!text.trim()) return null;
  if (name === "namespace" || name === "task") return text;
  try {
    return JSON.parse(text);
  } catch {
    // A word, or a duration such as 30s. The daemon validates it.
    return text.trim();
  }
}

const configure = (queue: string, options: object) =>
  send<{ warnings?: string[] }>("POST", api(["configure"]), { queue, options });

export function CreateQueue() {
  const run = async ({ queue = "" }: Values) => {
    await configure(queue, {});
    navigate(links.queue(queue));
    return `Queue ${queue} is ready.`;
  };
  return (
    <Confirm title="Create queue" verb="Create" run={run}>
      <Field
        label="Name"
        name="queue"
        required
        hint="The queue gets the default options. An existing queue is not changed."
      />
    </Confirm>
  );
}

export function EditOptions({ queue, options }: { queue: string; options: Record<string, unknown> }) {
  const run = async (values: Values) => {
    const changed = Object.keys(OPTIONS).filter((name) => values[name] !== optionText(options[name]));
    if (!changed.length) return "No options were changed.";
    const { warnings = [] } = await configure(
      queue,
      Object.fromEntries(changed.map((name) => [name, optionValue(name, values[name])])),
    );
    return [`Saved ${changed.join(", ")}.`, ...warnings].join(" Warning: ");
  };
  return (
    <Confirm title="Edit options" verb="Save" run={run}>
      <Notice tone="warn">
        Changes to <Code value={queue} /> apply immediately. A shorter retention period permanently deletes older
        messages. Clear a field to restore its default.
      </Notice>
      <div class="field-grid">
        {Object.entries(OPTIONS).map(([name, hint]) => (
          <Field label={name} name={name} hint={hint} defaultValue={optionText(options[name])} />
        ))}
      </div>
    </Confirm>
  );
}

export function PushMessage({ queue, partition, source }: { queue: string; partition?: string; source?: string }) {
  const run = async ({ payload = "", partition, transactionId }: Values) => {
    try {
      JSON.parse(payload);
    } catch (error) {
      throw new Error(`The payload is not valid JSON. ${String(error)}`);
    }
    // The payload is inserted as text, which keeps large numbers exact.
    const fields = JSON.stringify({
      queue,
      partition: partition || undefined,
      transactionId: transactionId || undefined,
    });
    const [result] = await send<{ status: string; error?: string }[]>(
      "POST",
      api(["push"]),
      `{"items":[{"payload":${payload},${fields.slice(1)}]}`,
    );
    if (result?.status !== "queued") throw new Error(`The message was not stored: ${result?.error ?? result?.status}.`);
    return `Pushed a message to ${queue}.`;
  };
  return (
    <Confirm title="Push a message" verb="Push" run={run}>
      <p>
        Every consumer group of <Code value={queue} /> receives this as a new message.
        {source && " A copy can repeat the effect of the original."}
      </p>
      <label class="field">
        Payload (JSON)
        <textarea name="payload" rows={8} required spellcheck={false} defaultValue={source} />
      </label>
      <div class="field-grid">
        <Field label="Partition" name="partition" placeholder="Default" defaultValue={partition} />
        <Field label="Transaction id" name="transactionId" placeholder="Generated" />
      </div>
    </Confirm>
  );
}

export function DeleteQueue({ queue }: { queue: Queue }) {
  const run = async ({ name }: Values) => {
    if (name !== visible(queue.name)) throw new Error("The name does not match. Nothing was deleted.");
    await send("DELETE", api(["resources", "queues", queue.name]));
    navigate("/queues");
    return `Deleted queue ${queue.name}.`;
  };
  return (
    <Confirm title="Delete queue" verb="Delete" danger run={run}>
      <Notice tone="warn">
        This permanently deletes <Code value={queue.name} /> with{" "}
        {queue.stored === null ? "all its messages" : plural(queue.stored, "message")},{" "}
        {plural(queue.deadLetters, "dead letter")} and {plural(queue.groups, "consumer group")}, and ends its contracts.
      </Notice>
      <Field label="Type the queue's name to confirm" name="name" required />
    </Confirm>
  );
}
