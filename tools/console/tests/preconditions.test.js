// Every dialog, with its object changed behind it before the user confirms.
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { loaded } from "./browser.js";
import { eventually } from "./daemon.js";
import { acquire, batch, createStream, put, schedule } from "./records.js";
import { click, confirm, daemon, dialog, field, follow, page, pop, see, signIn, visit } from "./user.js";

const push = (queue = "", count = 1) =>
  daemon.call("push", { items: Array.from({ length: count }, () => ({ queue, partition: "p", payload: 1 })) });
const configure = (queue = "", options = {}) => daemon.call("configure", { queue, options });
const policy = (name = "", priority = 0) => daemon.call(`policies/${name}`, { queues: [name], priority }, "PUT");
const control = (queue = "", action = "", body = {}, method = "POST") =>
  daemon.call(`consumer-groups/g/queues/${queue}/${action}`, body, method);
const recurring = (queue = "", payload = 0) =>
  daemon.call(`schedules/${queue}/s`, { everySeconds: 9000, payload }, "PUT");
const ephemeral = (queue = "") => daemon.call("ephemeral/push", { queue, messages: [{ payload: 1 }] });

/** Three messages, of which the group `g` has completed the first. */
async function started(queue = "") {
  await push(queue, 3);
  await pop(queue, "g", "batch=1&autoAck=true");
}

async function failing(queue = "", status = "failed") {
  await configure(queue, { retryBackoff: { initialMs: 900_000, maxMs: 900_000 } });
  await started(queue);
  await daemon.settle(queue, "g", { status, error: "timeout" });
}

const advance = (queue = "") => control(queue, "partitions/p/seek", { offset: 2 });

const GROUP = "/consumers?queue=Q&group=g";
const LIMITS = "consumer-groups/g/queues/Q/limits";
const HEAD = "consumer-groups/g/queues/Q/partitions/p";
const SCHEDULE = { path: "/schedules?queue=Q", state: "schedules/Q/s", change: (name = "") => recurring(name, 2) };

/**
 * `Q` stands for a name that only this case uses. `state` is a route whose response the dialog must not change.
 * @typedef {(name: string) => Promise<unknown>} Step
 * @type {Record<string, {prepare: Step, path: string, link?: string, open: string, fill?: Record<string, string>,
 *   preview?: string, change: Step, verb: string, state: string, error?: RegExp}>}
 */
const CASES = {
  "Create queue": {
    prepare: async () => {},
    path: "/queues",
    open: "Create queue",
    fill: { Name: "Q" },
    verb: "Create",
    change: (name) => configure(name, { leaseTime: 9 }),
    state: "resources/queues/Q",
  },
  "Edit options": {
    prepare: (name) => configure(name, { retryBackoff: { initialMs: 1000, maxMs: 9000 } }),
    path: "/queues/Q?tab=options",
    open: "Edit options",
    fill: { "retryBackoff.maxMs": "1m" },
    verb: "Save",
    change: (name) => configure(name, { retryBackoff: { initialMs: 2000, maxMs: 9000 } }),
    state: "resources/queues/Q",
  },
  "Delete queue": {
    prepare: started,
    path: "/queues/Q",
    open: "Delete queue",
    fill: { "Type the queue's name to confirm": "Q" },
    change: (name) => push(name, 50),
    verb: "Delete",
    state: "resources/queues/Q",
    error: /from 3 to 53/,
  },
  "Delete partition": {
    prepare: started,
    path: "/queues/Q",
    open: "Delete partition",
    fill: { Partition: "p" },
    preview: "Preview",
    change: (name) => push(name, 50),
    verb: "Delete",
    state: "resources/queues/Q",
    error: /from 3 to 53/,
  },
  "Create policy": {
    prepare: async () => {},
    path: "/policies",
    open: "Create policy",
    preview: "Review",
    verb: "Save",
    fill: { Name: "Q", "Queue patterns, one per line": "Q" },
    change: (name) => policy(name, 2),
    state: "policies/Q",
  },
  "Edit policy": {
    prepare: policy,
    path: "/policies",
    open: "Edit",
    fill: { Priority: "-1" },
    preview: "Review",
    verb: "Save",
    change: (name) => policy(name, 2),
    state: "policies/Q",
  },
  "Delete policy": {
    prepare: policy,
    path: "/policies",
    open: "Delete",
    verb: "Delete",
    change: (name) => policy(name, 2),
    state: "policies/Q",
  },
  "Pause consumer group": {
    prepare: started,
    path: GROUP,
    open: "Pause",
    verb: "Pause",
    state: LIMITS,
    change: (name) => control(name, "pause", { reason: "an outage", until: "1h" }),
  },
  "Resume consumer group": {
    prepare: (name) => started(name).then(() => control(name, "pause")),
    path: GROUP,
    open: "Resume",
    verb: "Resume",
    state: LIMITS,
    change: (name) => control(name, "pause", { reason: "another outage" }),
  },
  "Limit consumer group": {
    prepare: started,
    path: GROUP,
    open: "Limits",
    fill: { "Messages per second": "5" },
    verb: "Save",
    change: (name) => control(name, "limits", { concurrency: 2 }, "PUT"),
    state: LIMITS,
  },
  "Seek consumer group": {
    prepare: started,
    path: GROUP,
    open: "Seek",
    fill: { Time: "2999-01-01T00:00" },
    preview: "Preview",
    change: (name) => push(name, 50),
    verb: "Seek",
    state: HEAD,
    error: /from 2 to 52/,
  },
  "Delete consumer group": {
    prepare: started,
    path: GROUP,
    open: "Delete group",
    verb: "Delete",
    state: "contracts?queue=Q",
    change: (name) => daemon.call(`contracts/${name}/g`, { requiredEffect: "charge" }, "PUT"),
  },
  "Retry now": {
    prepare: failing,
    path: GROUP,
    open: "Retry now",
    verb: "Retry",
    state: HEAD,
    change: (name) => advance(name).then(() => daemon.settle(name, "g", { status: "failed" })),
  },
  "Release lease": {
    prepare: (name) => started(name).then(() => pop(name, "g", "batch=1&leaseSeconds=900")),
    path: GROUP,
    open: "Release lease",
    verb: "Release",
    state: HEAD,
    change: (name) => control(name, "partitions/p/release").then(() => pop(name, "g", "batch=1&leaseSeconds=900")),
  },
  "Dead-letter the first message": {
    prepare: failing,
    path: GROUP,
    open: "Dead-letter first",
    verb: "Dead-letter",
    change: advance,
    state: "dlq?queue=Q",
  },
  "Replay dead letter": {
    prepare: async (name) => {
      await daemon.call("push", { items: [{ queue: name, transactionId: "order", payload: 1 }] });
      await daemon.settle(name, "g", { status: "dlq" });
    },
    path: "/dlq?queue=Q",
    link: "order",
    open: "Replay",
    verb: "Replay",
    error: /no such dead letter/,
    change: async (name) => {
      await daemon.call(`dlq/replay?queue=${name}`, {});
      await daemon.settle(name, "g", { status: "dlq" });
    },
    state: "dlq?queue=Q",
  },
  "Cancel timer": {
    prepare: (name) => batch("timers", schedule(name, "k")),
    path: "/timers?queue=Q",
    link: "k",
    open: "Cancel timer",
    verb: "Delete timer",
    state: "timers/Q/k",
    change: (name) => batch("timers", schedule(name, "k", '"a replacement"')),
  },
  "Run now": { ...SCHEDULE, prepare: recurring, open: "Run now", verb: "Run now" },
  Pause: { ...SCHEDULE, prepare: recurring, open: "Pause", verb: "Pause" },
  Resume: {
    ...SCHEDULE,
    open: "Resume",
    verb: "Resume",
    prepare: (name) => recurring(name).then(() => daemon.call(`schedules/${name}/s/pause`, {})),
  },
  "Delete schedule": { ...SCHEDULE, prepare: recurring, link: "s", open: "Delete schedule", verb: "Delete" },
  "Create key": {
    prepare: async () => {},
    path: "/kv",
    open: "Create key",
    verb: "Save",
    error: /already exists/,
    fill: { Namespace: "Q", Key: "k", "Value (JSON)": "1" },
    state: "kv/Q/k",
    change: (name) => batch("kv", put(name, "k", "theirs")),
  },
  "Edit key": {
    prepare: (name) => batch("kv", put(name, "k")),
    path: "/kv?namespace=Q",
    link: "k",
    open: "Edit",
    change: (name) => batch("kv", put(name, "k", "theirs")),
    verb: "Save",
    state: "kv/Q/k",
  },
  "Delete key": {
    prepare: (name) => batch("kv", put(name, "k")),
    path: "/kv?namespace=Q",
    link: "k",
    open: "Delete key",
    change: (name) => batch("kv", put(name, "k", "theirs")),
    verb: "Delete",
    state: "kv/Q/k",
  },
  "Release lock": {
    prepare: (name) => batch("locks", acquire(name, "a")),
    path: "/locks?prefix=Q",
    open: "Release",
    change: async (name) => {
      const token = Number(/"token":(\d+)/.exec(await daemon.call(`locks?prefix=${name}`))?.[1]);
      await batch("locks", { op: "release", name, token });
      await batch("locks", acquire(name, "b"));
    },
    verb: "Release",
    state: "locks?prefix=Q",
  },
  "Delete stream": {
    prepare: (name) => createStream(name),
    path: "/streams?name=Q",
    open: "Delete stream",
    verb: "Delete",
    fill: { "Type the stream's name to confirm": "Q" },
    state: "streams/Q",
    change: (name) => daemon.call("/streams/v1/queries", { name, source_queue: name, config_hash: "new", reset: true }),
  },
  "Reset ephemeral queue": {
    prepare: ephemeral,
    path: "/ephemeral?name=Q",
    open: "Reset queue",
    verb: "Reset",
    change: ephemeral,
    state: "ephemeral/queues/Q/depth",
    error: /from 1 to 2/,
  },
  "Delete ephemeral queue": {
    prepare: ephemeral,
    path: "/ephemeral?name=Q",
    open: "Delete queue",
    verb: "Delete",
    change: ephemeral,
    state: "ephemeral/queues/Q/depth",
    error: /from 1 to 2/,
  },
};

/** Fails unless the dialog has loaded what it shows, so that a change is really behind it. */
const ready = (verb = "") =>
  dialog().locator("footer").getByRole("button", { name: verb, exact: true, disabled: false }).waitFor();

for (const [index, [title, it]] of Object.entries(CASES).entries()) {
  test(`${title}: nothing is changed if the object has changed`, async () => {
    const name = `case${100 + index}`;
    const named = (text = "") => text.replace(/\bQ\b/, name);
    await it.prepare(name);
    await signIn(named(it.path));
    if (it.link) await follow(it.link).then(() => loaded(page));
    await click(it.open);
    assert.equal(await dialog().getAttribute("aria-label"), title);
    for (const [label, value] of Object.entries(it.fill ?? {})) await field(label).fill(named(value));
    if (it.preview) await ready(it.preview).then(() => click(it.preview));
    await ready(it.verb);
    await it.change(name);
    // The daemon converts these times from a monotonic clock for each response, so their last digits vary.
    const converted = /"(lastPopAt|leaseExpiresAt|nextRetryAt)":"[^"]*"/g;
    const read = async () => (await daemon.call(named(it.state))).replace(converted, "$1");
    const before = await read();
    await click(it.verb);
    assert.match(await dialog().getByRole("alert").innerText(), it.error ?? /nothing was changed/i);
    assert.equal(await read(), before);
    assert.equal(await page.locator(".toast").count(), 0);
  });
}

/** The dialogs that have no object, or whose selection can only shrink. The tests below cover the latter. */
const UNCONDITIONAL = ["Push a message", "Transfer leadership", "Replay dead letters", "Purge dead letters"];

/** These need a ledger or a restore. decisions.test.js and restore.test.js change their objects behind them. */
const ELSEWHERE = ["Reconcile operation", "Release held work"];

test("every dialog has a case", () => {
  const root = join(import.meta.dirname, "../src");
  const files = readdirSync(root, { recursive: true, encoding: "utf8" }).filter((file) => file.endsWith(".tsx"));
  const source = files.map((file) => readFileSync(join(root, file), "utf8")).join();
  const titles = [...source.matchAll(/<Confirm(?:Seen)?\s+title="(.*?)"/g)].map((match) => match[1] ?? "");
  assert(titles.length > 20);
  assert.deepEqual(
    titles.filter((title) => !(title in CASES) && ![...UNCONDITIONAL, ...ELSEWHERE].includes(title)),
    [],
  );
});

test("a dialog does not open on a replacement of what the page shows", async () => {
  await batch("timers", schedule("replaced", "k"));
  await signIn("/timers?queue=replaced&key=k");
  // The page must not learn of the replacement before the dialog does.
  await page.route("**/timers/replaced/k", (route) => route.request().headers()["comb-revision"] && route.continue());
  await batch("timers", schedule("replaced", "k", '"a replacement"'));
  await click("Cancel timer");
  await see("This has changed since the page was loaded");
  assert(await dialog().getByRole("button", { name: "Delete timer" }).isDisabled());
});

test("a purge takes exactly the selected error, or the one dead letter", async () => {
  await configure("errors", { dedupWindowSeconds: 0 });
  for (const error of ["timeout", "timeout while reading", "timeout", "timeout while reading"]) {
    await daemon.call("push", { items: [{ queue: "errors", transactionId: "same", payload: 1 }] });
    await daemon.settle("errors", "g", { status: "dlq", error });
  }
  await signIn("/dlq?queue=errors");
  await follow("timeout");
  await see("with exactly the error timeout are shown");
  await click("Purge all matching");
  await ready("Purge");
  await push("errors");
  await daemon.settle("errors", "g", { status: "dlq", error: "timeout" });
  await confirm("Purge", "Purged 2 dead letters.");
  await follow("Show all errors");
  await page
    .getByRole("row", { name: /same.*while reading/ })
    .first()
    .getByRole("link")
    .click();
  await click("Purge");
  await confirm("Purge", "Purged 1 dead letter.");
  assert.match(await daemon.call("dlq?queue=errors"), /"timeout",.*"timeout while reading",.*"total":2\b/);
});

test("a seek to the end shows its count, and spares messages that arrive after the preview", async () => {
  await started("backlog");
  await signIn("/consumers?queue=backlog&group=g");
  await click("Seek");
  await field("Move to").selectOption("end");
  await confirm("Preview", "skips 2 unread messages");
  await push("backlog", 5);
  await confirm("Seek", "Moved g in 1 partition.");
  assert.equal((await pop("backlog", "g")).length, 5);
});

test("a shorter retention is saved only after its count of unread messages", async () => {
  await started("expiring");
  const options = { retentionEnabled: true, retentionSeconds: 1 };
  const preview = () => daemon.call("configure/preview", { queue: "expiring", options });
  await eventually("the messages to age", async () => (await preview()).includes('"messages":3'));
  await signIn("/queues/expiring?tab=options");
  await click("Edit options");
  await field("retentionEnabled").selectOption("true");
  await field("retentionSeconds").fill("1s");
  await confirm("Save", "deletes 3 messages now, 2 of them unread");
  assert.match(await daemon.call("resources/queues/expiring"), /"retentionEnabled":false/);
  await confirm("Change retention", "Saved retentionEnabled, retentionSeconds.");
});

test("editing a key keeps its expiry, whatever the browser's clock says", async () => {
  await daemon.call("kv/clock/k", { value: 1, ttlSeconds: 3600 }, "PUT");
  const expiry = async () => /"expiresAt":"(.*?)"/.exec(await daemon.call("kv/clock/k"))?.[1];
  const before = await expiry();
  await page.clock.install({ time: Date.now() + 7_200_000 });
  await signIn("/kv?namespace=clock&key=k");
  await click("Edit");
  await dialog().locator("textarea").fill("2");
  await confirm("Save", "Saved k.");
  assert(before);
  assert.equal(await expiry(), before);
});

test("a policy with a negative priority is edited, and typing errors are explained", async () => {
  await policy("negative", -5);
  await signIn("/policies");
  await page.getByRole("region", { name: "negative" }).getByRole("button", { name: "Edit" }).click();
  await field("Priority").fill("low");
  await confirm("Review", "Priority must be a whole number");
  await field("Priority").fill("-6");
  await confirm("Review", "0 existing queues");
  await confirm("Save", "Saved policy negative.");
  assert.match(await daemon.call("policies/negative"), /"priority":-6/);

  await push("typed");
  await visit("/queues/typed");
  await click("Push message");
  await field("Payload (JSON)").fill("{\n  'id': 1\n}");
  await confirm("Push", "not valid JSON at line 2, column 3");
  await field("Payload (JSON)").fill("1");
  await field("Headers").fill('{"tenant": 7}');
  await confirm("Push", "whose values are text");
});
