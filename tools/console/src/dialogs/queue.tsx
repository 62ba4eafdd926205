// Changes to a queue: create, configure, push and delete.
import { useState } from "preact/hooks";
import { api, get, send } from "../api/client";
import { useResource } from "../api/resource";
import type { Queue, Schedule } from "../api/types";
import { Confirm } from "../components/dialog";
import { Field, type Values } from "../components/forms";
import { Notice } from "../components/layout";
import { OptionFields } from "../components/options";
import { Code, Text } from "../components/text";
import { plural, sentence, visible } from "../format";
import { changedOptions, type OptionValues } from "../options";
import { links, navigate } from "../router";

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

export function EditOptions({
  queue,
  options,
  forced,
}: {
  queue: string;
  options: OptionValues;
  forced?: Record<string, string>;
}) {
  const run = async (values: Values) => {
    const changes = changedOptions(options, values);
    const names = Object.keys(changes).join(", ");
    if (!names) return "No options were changed.";
    const { warnings = [] } = await configure(queue, changes);
    return [`Saved ${names}.`, ...warnings].join(" Warning: ");
  };
  return (
    <Confirm title="Edit options" verb="Save" run={run}>
      <Notice tone="warn">
        Changes to <Code value={queue} /> apply immediately. A shorter retention period permanently deletes older
        messages.
      </Notice>
      <p class="muted">Write times as 30s, 5m or 7d, and sizes as 64MiB. Clear a field to restore its default.</p>
      <OptionFields values={options} unset="Default" forced={forced} />
    </Confirm>
  );
}

function parsed(what: string, json: string): unknown {
  try {
    return JSON.parse(json);
  } catch (error) {
    throw new Error(`The ${what} is not valid JSON. ${String(error)}`);
  }
}

interface Draft {
  queue: string;
  partition?: string;
  source?: string;
  headers?: Record<string, string>;
}

export function PushMessage({ queue, partition, source, headers }: Draft) {
  const run = async ({ payload = "", partition, transactionId, headers }: Values) => {
    parsed("payload", payload);
    // The payload is inserted as text, which keeps large numbers exact.
    const fields = JSON.stringify({
      queue,
      partition: partition || undefined,
      transactionId: transactionId || undefined,
      headers: headers?.trim() ? parsed("headers field", headers) : undefined,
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
      <Field label="Headers" name="headers" placeholder='{"name": "value"}' defaultValue={JSON.stringify(headers)} />
    </Confirm>
  );
}

const MAX_NAMED_SCHEDULES = 5;

async function schedulesOf(queue: string, signal?: AbortSignal) {
  const all: Pick<Schedule, "name" | "partition">[] = [];
  let after: string | null = null;
  do {
    const page: { schedules: Schedule[]; nextAfter: string | null } = await get(
      api(["schedules"], { queue, after, limit: 1000 }),
      signal,
    );
    all.push(...page.schedules.map(({ name, partition }) => ({ name, partition })));
    after = page.nextAfter;
  } while (after);
  return all;
}

function EndedSchedules({ schedules }: { schedules: { name: string }[] }) {
  if (!schedules.length) return null;
  const names = schedules.slice(0, MAX_NAMED_SCHEDULES).map(({ name }) => name);
  const others = schedules.length - names.length;
  return (
    <p>
      It also deletes {plural(schedules.length, "schedule")}: <Text value={names.join(", ")} />
      {others > 0 && ` and ${plural(others, "other")}`}.
    </p>
  );
}

export function DeleteQueue({ queue }: { queue: Queue }) {
  const schedules = useResource(queue.name, { load: schedulesOf, poll: false }).data;
  const run = async ({ name }: Values) => {
    if (name !== visible(queue.name)) throw new Error("The name does not match. Nothing was deleted.");
    const { warnings = [] } = await send<{ warnings?: string[] }>("DELETE", api(["resources", "queues", queue.name]));
    navigate("/queues");
    return [`Deleted queue ${queue.name}.`, ...warnings].join(" Warning: ");
  };
  return (
    <Confirm title="Delete queue" verb="Delete" danger run={run}>
      <Notice tone="warn">
        This permanently deletes <Code value={queue.name} /> with{" "}
        {queue.stored === null ? "all its messages" : plural(queue.stored, "message")},{" "}
        {plural(queue.deadLetters, "dead letter")} and {plural(queue.groups, "consumer group")}, and ends its contracts.
        {schedules ? <EndedSchedules schedules={schedules} /> : <p>It also deletes any schedules of the queue.</p>}
      </Notice>
      <Field label="Type the queue's name to confirm" name="name" required />
    </Confirm>
  );
}

interface PartitionContents {
  partition: string;
  existed: boolean;
  messages: number;
  deadLetters: number;
  /** Includes the schedules that name the partition. */
  timers: number;
  traces: number;
  openOperations: number;
  unprovenMessages: number;
  warnings?: string[];
}

export function DeletePartition({ queue }: { queue: string }) {
  const [found, setFound] = useState<PartitionContents & { schedules: { name: string }[] }>();
  const run = async ({ partition = "" }: Values) => {
    const path = api(["resources", "queues", queue, "partitions", partition]);
    if (found?.partition === partition) {
      await send("DELETE", path);
      return `Deleted partition ${partition}.`;
    }
    const contents = await get<PartitionContents>(path);
    if (!contents.existed) throw new Error("The queue has no partition with this name.");
    if (contents.openOperations + contents.unprovenMessages) {
      throw new Error("A group with a contract has unfinished work in this partition. Let it finish, or resolve it.");
    }
    const schedules = contents.timers ? (await schedulesOf(queue)).filter((it) => it.partition === partition) : [];
    // The dialog names the schedules, so it leaves out the daemon's warning that they are among the timers.
    const warnings = contents.warnings?.filter((text) => !schedules.length || !text.includes("schedules"));
    setFound({ ...contents, timers: Math.max(0, contents.timers - schedules.length), schedules, warnings });
    return null;
  };
  const summary = found && (
    <Notice tone="warn">
      This permanently deletes {plural(found.messages, "message")}, {plural(found.deadLetters, "dead letter")},{" "}
      {plural(found.timers, "timer")} and {plural(found.traces, "trace")}.
      <EndedSchedules schedules={found.schedules} />
      {found.warnings?.map((warning) => (
        <p>
          <Text value={sentence(warning)} />
        </p>
      ))}
    </Notice>
  );
  const verb = found ? "Delete" : "Preview";
  return (
    <Confirm title="Delete partition" verb={verb} danger summary={summary} onEdit={() => setFound(undefined)} run={run}>
      <p>
        Deletes one partition of <Code value={queue} />. Deduplication and evidence stay.
      </p>
      <Field label="Partition" name="partition" required />
    </Confirm>
  );
}
