// Changes to a queue: create, configure, push and delete.
import { api, get, see, send, type Seen } from "../api/client";
import type { Expiring, Queue, QueueDetail, Schedule } from "../api/types";
import { Confirm } from "../components/dialog";
import { Field, type Values } from "../components/forms";
import { Notice } from "../components/layout";
import { OptionFields } from "../components/options";
import { Code, Text } from "../components/text";
import { plural, sentence, visible } from "../format";
import { parseTyped } from "../json";
import { changedOptions, type OptionValues } from "../options";
import { links, navigate } from "../router";
import { expiry } from "./policy";
import { ConfirmSeen } from "./seen";

const configure = (queue: string, options: object, revision?: string) =>
  send<{ warnings?: string[] }>("POST", api(["configure"]), { queue, options }, revision);

interface Preview {
  /** Null if the queue does not exist. */
  current: OptionValues | null;
  /** The policy that forces an option, by the option's name. */
  forced: Record<string, string>;
  expiring: Expiring;
}

const preview = (queue: string, options: object) =>
  see<Preview>(api(["configure", "preview"]), "POST", { queue, options });

export function CreateQueue() {
  const run = async ({ queue = "" }: Values) => {
    const { value, revision } = await preview(queue, {});
    if (value.current) throw new Error("A queue with this name already exists. Nothing was changed.");
    await configure(queue, {}, revision);
    navigate(links.queue(queue));
    return `Queue ${queue} is ready.`;
  };
  return (
    <Confirm title="Create queue" verb="Create" run={run}>
      <Field label="Name" name="queue" required hint="The queue gets the default options." />
    </Confirm>
  );
}

export function EditOptions({ queue }: { queue: string }) {
  const run = async (values: Values, { value, revision }: Seen<Preview>) => {
    const changes = changedOptions(value.current ?? {}, values);
    const names = Object.keys(changes).join(", ");
    if (!names) return "No options were changed.";
    const apply = async () => {
      const { warnings = [] } = await configure(queue, changes, revision);
      return [`Saved ${names}.`, ...warnings].join(" Warning: ");
    };
    if (!/retention|maxWaitTimeSeconds/i.test(names)) return apply();
    const { expiring } = (await preview(queue, changes)).value;
    const summary = <Notice tone="warn">This changes the retention. {expiry(expiring)}</Notice>;
    return { summary, verb: "Change retention", apply };
  };
  return (
    <ConfirmSeen
      title="Edit options"
      verb="Save"
      read={() => preview(queue, {})}
      isShown={({ current }) => !!current}
      run={run}
    >
      {({ current, forced }) => (
        <>
          <p class="muted">
            Changes to <Code value={queue} /> apply immediately. Write times as 30s, 5m or 7d, and sizes as 64MiB. Clear
            a field to restore its default.
          </p>
          <OptionFields values={current ?? {}} unset="Default" forced={forced} />
        </>
      )}
    </ConfirmSeen>
  );
}

function typedHeaders(text: string) {
  const headers = parseTyped("headers field", text);
  const isObject = headers && typeof headers === "object" && !Array.isArray(headers);
  if (isObject && Object.values(headers).every((value) => typeof value === "string")) return headers;
  throw new Error('The headers must be an object whose values are text, such as {"tenant": "acme"}.');
}

interface Draft {
  queue: string;
  partition?: string;
  source?: string;
  headers?: Record<string, string>;
}

export function PushMessage({ queue, partition, source, headers }: Draft) {
  const run = async ({ payload = "", partition, transactionId, headers }: Values) => {
    parseTyped("payload", payload);
    // The payload is inserted as text, which keeps large numbers exact.
    const fields = JSON.stringify({
      queue,
      partition: partition || undefined,
      transactionId: transactionId || undefined,
      headers: headers?.trim() ? typedHeaders(headers) : undefined,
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

async function schedulesOf(queue: string) {
  const all: Pick<Schedule, "name" | "partition">[] = [];
  let after: string | null = null;
  do {
    const page: { schedules: Schedule[]; nextAfter: string | null } = await get(
      api(["schedules"], { queue, after, limit: 1000 }),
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

/** The counts are read after the revision, so the deletion removes no more than they say. */
async function contentsOf(queue: string) {
  const { value, revision } = await see<{ totals: { total: number; deadLetter: number } }>(
    api(["resources", "queues", queue]),
  );
  const [detail, timers, schedules] = await Promise.all([
    get<QueueDetail>(api(["console", "queue"], { queue })),
    get<{ count: number }>(api(["timers", queue], { mode: "count" })),
    schedulesOf(queue),
  ]);
  return { value: { ...value.totals, groups: detail.queue.groups, timers: timers.count, schedules }, revision };
}

export function DeleteQueue({ queue }: { queue: Queue }) {
  const run = async ({ name }: Values, { revision }: Seen<unknown>) => {
    if (name !== visible(queue.name)) throw new Error("The name does not match. Nothing was deleted.");
    const path = api(["resources", "queues", queue.name]);
    const { warnings = [] } = await send<{ warnings?: string[] }>("DELETE", path, undefined, revision);
    navigate("/queues");
    return [`Deleted queue ${queue.name}.`, ...warnings].join(" Warning: ");
  };
  return (
    <ConfirmSeen title="Delete queue" verb="Delete" danger read={() => contentsOf(queue.name)} run={run}>
      {({ total, deadLetter, timers, groups, schedules }) => (
        <>
          <Notice tone="warn">
            This permanently deletes <Code value={queue.name} /> with {plural(total, "message")},{" "}
            {plural(deadLetter, "dead letter")}, {plural(timers, "timer")} and {plural(groups, "consumer group")}, and
            ends its contracts. Stop its producers first.
            <EndedSchedules schedules={schedules} />
          </Notice>
          <Field label="Type the queue's name to confirm" name="name" required />
        </>
      )}
    </ConfirmSeen>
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
  const run = async ({ partition = "" }: Values) => {
    const path = api(["resources", "queues", queue, "partitions", partition]);
    const { value: found, revision } = await see<PartitionContents>(path);
    if (!found.existed) throw new Error("The queue has no partition with this name.");
    if (found.openOperations + found.unprovenMessages) {
      throw new Error("A group with a contract has unfinished work in this partition. Let it finish, or resolve it.");
    }
    const schedules = found.timers ? (await schedulesOf(queue)).filter((it) => it.partition === partition) : [];
    // The dialog names the schedules, so it leaves out the daemon's warning that they are among the timers.
    const warnings = found.warnings?.filter((text) => !schedules.length || !text.includes("schedules"));
    const summary = (
      <Notice tone="warn">
        This permanently deletes {plural(found.messages, "message")}, {plural(found.deadLetters, "dead letter")},{" "}
        {plural(Math.max(0, found.timers - schedules.length), "timer")} and {plural(found.traces, "trace")}.
        <EndedSchedules schedules={schedules} />
        {warnings?.map((warning) => (
          <p>
            <Text value={sentence(warning)} />
          </p>
        ))}
      </Notice>
    );
    const apply = () => send("DELETE", path, undefined, revision).then(() => `Deleted partition ${partition}.`);
    return { summary, verb: "Delete", apply };
  };
  return (
    <Confirm title="Delete partition" verb="Preview" danger run={run}>
      <p>
        Deletes one partition of <Code value={queue} />. Deduplication and evidence stay.
      </p>
      <Field label="Partition" name="partition" required />
    </Confirm>
  );
}
