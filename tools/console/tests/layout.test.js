// Every page and its dialogs, on a laptop and on a phone, with long names.
import assert from "node:assert/strict";
import { test } from "node:test";
import { loaded } from "./browser.js";
import { acquire, batch, createStream, put, schedule } from "./records.js";
import { assertFits, PHONE } from "./screens.js";
import { click, daemon, follow, navigate, page, row, see, signIn } from "./user.js";

/** One word, so a browser finds no natural place to break the line. */
const long = (kind = "", length = 120) => kind.padEnd(length, "settlementreconciliationeurope");
const [queue, group, partition, id] = [long("queue"), long("group"), long("partition"), long("id")];
const [namespace, error] = [long("namespace", 64), long("error", 400)];

async function fill() {
  daemon.demo();
  const push = (transactionId = "") =>
    daemon.call("push", { items: [{ queue, partition, transactionId, payload: { [id]: error } }] });
  await daemon.call(`contracts/${queue}/${long("billing")}`, { requiredEffect: long("effect") }, "PUT");
  for (const transactionId of [id, long("second")]) await push(transactionId);
  await daemon.pop(queue, long("billing"), "batch=1&reserve=true");
  await daemon.settle(queue, group, { status: "dlq", error });
  await daemon.settle(queue, group, { status: "failed", retryAfterMs: 1_800_000, error });
  const yearly = { cron: "0 0 1 1 *", timezone: "America/Argentina/Buenos_Aires", partition, payload: { [id]: error } };
  for (const name of [long("schedule"), long("schedule", 33)]) {
    await daemon.call(`schedules/${queue}/${name}`, yearly, "PUT");
    await daemon.call(`schedules/${queue}/${name}/run`, {});
  }
  await daemon.call(`policies/${long("policy", 64)}`, { queues: [`${queue}*`], quotas: { queues: 5 } }, "PUT");
  await batch("kv", put(namespace, id, error));
  await batch("timers", { ...schedule(queue, id), partition, txn: long("timer") });
  await batch("locks", acquire(long("lock"), long("owner")));
  await createStream(long("stream"));
  await daemon.call("ephemeral/push", { queue, partition, messages: [{ payload: 1 }] });
  await daemon.call("lost-interval", { by: "alice", reason: "restored" });
}
await fill();

/** Each view has a path, followed by the links that lead from there to it. */
const VIEWS = {
  overview: ["/"],
  operations: ["/operations?view=open"],
  "held work": ["/operations?view=held"],
  operation: [`/operations?search=${id}`, id],
  "dead letters": [`/dlq?queue=${queue}`],
  "dead letter": ["/dlq", id],
  queues: ["/queues"],
  queue: [`/queues/${queue}`],
  partitions: [`/queues/${queue}?tab=partitions`],
  partition: [`/queues/${queue}?tab=partitions`, partition],
  options: [`/queues/${queue}?tab=options`],
  groups: ["/consumers"],
  group: ["/consumers", group],
  messages: [`/messages?queue=${queue}`],
  message: [`/messages?queue=${queue}`, id],
  find: [`/find?id=${id}`],
  "find by payload": [`/find?by=payload&queue=${queue}&pointer=/${id}&value=${error}`],
  namespaces: ["/kv"],
  keys: ["/kv", namespace],
  key: ["/kv", namespace, id],
  "timer queues": ["/timers"],
  timers: ["/timers", queue],
  timer: ["/timers", queue, id],
  schedules: ["/schedules"],
  schedule: ["/schedules", long("schedule")],
  locks: ["/locks"],
  streams: ["/streams"],
  stream: ["/streams", long("stream")],
  "stream state": ["/streams", long("stream"), long("stream")],
  "ephemeral queues": ["/ephemeral"],
  "ephemeral queue": ["/ephemeral", queue],
  policies: ["/policies"],
  storage: ["/storage"],
  cluster: ["/cluster"],
  runbooks: ["/runbooks"],
  runbook: ["/runbooks/full-disk"],
  "problem codes": ["/runbooks/problems"],
};

async function open(path = "", links = /** @type {string[]} */ ([])) {
  await navigate(path);
  for (const link of links) {
    await page.locator(`td:first-child a[title="${link}"]`).first().dispatchEvent("click");
    await loaded(page);
  }
}

test("every page and dialog fits both screens with long names", async () => {
  await signIn("/", daemon.token("--role", "admin", "--reconcile", "--subject", long("user", 60)));
  const sections = await page.locator("aside nav a").evaluateAll((all) => all.map((a) => a.getAttribute("href")));
  const covered = Object.values(VIEWS).map(([path = ""]) => path.split("?")[0]);
  assert.deepEqual(
    sections.filter((path) => !covered.includes(path ?? "")),
    [],
  );

  const opened = new Set();
  for (const [name, [path = "", ...links]] of Object.entries(VIEWS)) {
    await open(path, links);
    assert.equal(await page.getByRole("button", { name: "Retry", exact: true }).count(), 0, `${name} did not load`);
    await assertFits(page, name);
    const buttons = page.locator("main button", { hasNotText: /^(Search|Copy|Download|✕)$/ });
    for (const [index, label] of (await buttons.allTextContents()).entries()) {
      const key = `${path.split(/[/?]/)[1]} ${label}`;
      if (opened.has(key)) continue;
      opened.add(key);
      await buttons.nth(index).dispatchEvent("click");
      const form = page.locator("dialog:has(form)");
      await loaded(page);
      await assertFits(page, `dialog ${key}`);
      await form.locator("header button").dispatchEvent("click");
    }
  }
  assert(opened.has("schedules Delete schedule"));
});

test("a phone has a labelled menu, and shows and sorts by the lag", async () => {
  await page.setViewportSize(PHONE);
  await signIn();
  const firstScreen = await page.locator(".stat", { hasText: "Longest lag" }).boundingBox();
  assert(firstScreen && firstScreen.y + firstScreen.height < PHONE.height);

  await click("Menu");
  const labels = await page.getByRole("navigation", { name: "Pages" }).getByRole("link").allInnerTexts();
  assert(labels.length > 0 && labels.every((label) => /^[A-Z]/.test(label)), labels.join());
  await assertFits(page, "menu");
  await page.setViewportSize(PHONE);
  await follow("Consumer groups");
  await page.getByRole("navigation", { name: "Pages" }).waitFor({ state: "hidden" });
  await row("warehouse")
    .getByRole("cell", { name: /^Messages behind [1-9]/ })
    .waitFor();
  await follow("Messages behind");
  await page.waitForURL("**/consumers?sort=pending");

  await click("Menu");
  await follow("Runbooks");
  await follow("Full disk");
  await see("← All runbooks");
});
