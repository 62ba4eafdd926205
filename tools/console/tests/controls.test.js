// Diagnosis, controls, search, paging, policies and the options form, beyond what the incidents use.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { loaded } from "./browser.js";
import { startDaemon } from "./daemon.js";
import { click, confirm, daemon, dialog, field, follow, navigate, page, pop, row, see, signIn, visit } from "./user.js";

const push = (queue = "", transactionId = "", partition = "p") =>
  daemon.call("push", { items: [{ queue, partition, transactionId, payload: 1 }] });

test("a lease shows its holder and is released, and a stale dialog changes nothing", async () => {
  for (const id of ["a", "b"]) await push("jobs", id);
  await pop("jobs", "worker", "batch=1&leaseSeconds=600");
  await signIn("/consumers?queue=jobs&group=worker", daemon.token("--role", "read-write", "--queue", "jobs"));
  assert.match(await row("p").innerText(), /Leased.*Lease ends.*Held by alice at 127\.0\.0\.1/s);
  await click("Release lease");
  await confirm("Release", "Released the lease");
  await click("Dead-letter first");
  await field("Reason").waitFor();
  await daemon.settle("jobs", "worker", { status: "completed" });
  await confirm("Dead-letter", "nothing was changed");
  await click("Cancel");
  assert.match(await daemon.call("dlq?queue=jobs"), /"total":0/);

  await click("Limits");
  await field("Messages per second").fill("1,5");
  await confirm("Save", "Messages per second must be a number");
  await click("Cancel");
  await click("Pause");
  await field("Duration").selectOption("time");
  const day = new Date(Date.now() + 86_400_000 * 2).toISOString().slice(0, 10);
  await field("Resume at").fill(`${day}T12:00`);
  await confirm("Pause", "12:00:00 GMT+9");
  await follow("Consumer groups");
  await row("worker").getByText("Paused").waitFor();
});

test("a partition that is not among those furthest behind is found by name", async () => {
  await daemon.call("push", {
    items: Array.from({ length: 1200 }, (_, index) => ({ queue: "wide", partition: `p${index % 600}`, payload: 1 })),
  });
  await pop("wide", "worker", "batch=1");
  await push("wide", "a", "quiet");
  await signIn("/consumers?queue=wide&group=worker");
  await page.getByLabel("Partition", { exact: true }).fill("quiet");
  await click("Search");
  await row("quiet").getByRole("button", { name: "Dead-letter first" }).click();
  await confirm("Dead-letter", "Dead-lettered offset 0 of partition quiet.");
});

test("a search stays within the token's queues, and links to the operation", async () => {
  daemon.demo();
  await signIn("/find?id=order-4711", daemon.token("--role", "read-only", "--queue", "demo.emails"));
  await see("No stored message matches");
  assert.doesNotMatch(await page.getByRole("main").innerText(), /demo\./);
  await click("Sign out");
  await signIn("/find?id=order-4711");
  await page.getByRole("link", { name: "Operation: effect indeterminate" }).click();
  await see("Statement");
});

test("an age selects dead letters, and the selection does not shrink while the dialog is open", async () => {
  await push("mail", "a");
  await daemon.settle("mail", "sender", { status: "dlq", error: "bounced" });
  await signIn("/dlq?queue=mail&from=1h");
  await click("Purge all matching");
  const purge = page.waitForRequest((request) => request.method() === "DELETE");
  await see("deletes 1 dead letter");
  await push("mail", "b");
  await daemon.settle("mail", "sender", { status: "dlq", error: "bounced" });
  await confirm("Purge", "Purged 1 dead letter.");
  assert(Date.parse(new URL((await purge).url()).searchParams.get("from") ?? "") < Date.now() - 3_600_000);
  await setTimeout(1100);
  await visit("/dlq?queue=mail&from=1s");
  await see("None match these filters");
  assert.equal(await page.getByText("bounced").count(), 0);
});

test("the options form changes one field of an object, and keeps a choice after an error", async () => {
  await daemon.call("configure", { queue: "form", options: { retryBackoff: { initialMs: 1500, jitter: 0.2 } } });
  await signIn("/queues/form?tab=options");
  await click("Edit options");
  await field("deadLetterQueue").selectOption("false");
  await field("retryBackoff.maxMs").fill("10m");
  await field("maxBacklog.bytes").fill("lots");
  await click("Save");
  await dialog().getByRole("alert").getByText("maxBacklog.bytes").waitFor();
  await field("maxBacklog.bytes").fill("64 MiB");
  await confirm("Save", "Saved retryBackoff, deadLetterQueue, maxBacklog.");
  await see("initialMs 1500ms, maxMs 10m, multiplier 2, jitter 0.2");
  assert.match(await daemon.call("resources/queues/form"), /"deadLetterQueue":false.*"bytes":67108864/);
  await click("Edit options");
  await field("retryBackoff.initialMs").fill("false");
  await confirm("Save", "Saved retryBackoff.");
  assert.doesNotMatch(await daemon.call("resources/queues/form"), /"initialMs"/);
});

test("a policy is reviewed and saved, and its team sees the quota but cannot change what it forces", async () => {
  await push("team.a", "a");
  await signIn("/policies");
  await click("Create policy");
  const values = { Name: "team", "Queue patterns, one per line": "team.*", Queues: "1", retentionSeconds: "7d" };
  for (const [label, value] of Object.entries(values)) await field(label).fill(value);
  await field("retentionEnabled").selectOption("true");
  await confirm("Review", "1 existing queue. Retention changes in 1");
  assert.equal(await daemon.call("policies"), '{"policies":[]}');
  await confirm("Save", "Saved policy team.");
  await assert.rejects(push("team.b", "a"), /quota_exceeded/);

  await click("Sign out");
  await signIn("/policies", daemon.token("--role", "admin", "--queue", "team.*"));
  await see("Reached 1 of 1");
  assert.equal(await page.locator("main button").count(), 0);
  await visit("/queues/team.a?tab=options");
  await click("Edit options");
  assert(await field("retentionSeconds").isDisabled());
  await field("retryLimit").fill("7");
  await confirm("Save", "Saved retryLimit.");

  await click("Sign out");
  await signIn("/policies");
  await click("Create policy");
  for (const [label, value] of Object.entries(values)) await field(label).fill(value);
  await confirm("Review", "already exists");
  await click("Cancel");
  await click("Edit");
  await field("Queues").fill("2");
  await confirm("Review", "0 existing queues");
  await confirm("Save", "1 of 2");
  await see("retentionSeconds: 7d");
  await click("Delete");
  await confirm("Delete", "No policies");
});

const pager = () => page.locator(".card footer a").allTextContents();

test("a list offers a next page only if that has rows", async () => {
  const pushMany = (queue = "", count = 0, payload = "match") =>
    daemon.call("push", { items: Array.from({ length: count }, () => ({ queue, payload: { kind: payload } })) });
  await push("single", "a");
  await signIn("/messages?queue=single");
  assert.deepEqual(await pager(), []);

  // In the ledger and in the queue, a full page of matches is followed by something that does not match.
  for (const queue of ["exact", "later"])
    await daemon.call(`contracts/${queue}/billing`, { requiredEffect: "a" }, "PUT");
  await pushMany("exact", 50);
  await pushMany("later", 1);
  for (const queue of ["exact", "later"]) await pop(queue, "billing", "batch=50&reserve=true");
  await pushMany("mixed", 50);
  await pushMany("mixed", 1, "other");
  const search = "/find?by=payload&queue=mixed&pointer=/kind&value=match";
  const rows = () => page.locator("tbody tr, article").count();
  for (const path of ["/messages?queue=exact", "/operations?view=open&queue=exact", search]) {
    await navigate(path);
    assert.deepEqual([await rows(), await pager()], [50, []], path);
  }

  await daemon.call("push", { items: [{ queue: "exact", partition: "next", payload: 1 }] });
  await pop("exact", "billing", "batch=1&reserve=true");
  await pushMany("mixed", 1);
  for (const path of ["/messages?queue=exact", "/operations?view=open&queue=exact", search]) {
    await navigate(path);
    await follow("Next");
    await loaded(page);
    assert.equal(await rows(), 1, path);
    assert.match((await pager()).join(), /^(Previous|First page)$/, path);
  }
});

test("a page of messages that large payloads cut short offers the rest", async (context) => {
  const own = await startDaemon({ authenticated: false, settings: ["--limits-page-bytes=64KiB"] });
  context.after(() => own.stop());
  for (const partition of ["a", "b"])
    await own.call("push", { items: [{ queue: "scans", partition, payload: "x".repeat(50_000) }] });
  await page.goto(`${own.url}/messages?queue=scans`);
  await follow("Next");
  await see("2–2");
  assert.deepEqual(await pager(), ["Previous"]);
});
