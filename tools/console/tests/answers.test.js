// The lag of one partition, the options in force, and the ends of lists.
import assert from "node:assert/strict";
import { test } from "node:test";
import { click, confirm, daemon, dialog, follow, page, pop, row, see, signIn, visit } from "./user.js";

test("a partition beyond the listed ones shows each group's lag, age and reason", async () => {
  await daemon.call("push", {
    items: Array.from({ length: 1200 }, (_, index) => ({ queue: "wide", partition: `p${index % 600}`, payload: 1 })),
  });
  const name = "alice & co/1";
  await daemon.call("push", { items: [{ queue: "wide", partition: name, transactionId: "order-1", payload: 1 }] });
  await pop("wide", "billing", "batch=1");
  await daemon.call("pop/queue/wide?consumerGroup=late&subscriptionMode=new");
  await daemon.call("consumer-groups/billing/queues/wide/pause", {});
  await signIn("/queues/wide?tab=partitions", daemon.token("--role", "read-write", "--queue", "wide"));
  await page.getByLabel("Partition", { exact: true }).fill(name);
  await click("Search");
  await page.getByRole("heading", { name }).waitFor();
  assert.match(await row("billing").innerText(), /Paused.*\b1 · \d+ s/s);
  assert.match(await row("late").innerText(), /Caught up/);

  for (const path of [
    "/find?id=order-1",
    `/consumers?queue=wide&group=billing&partition=${encodeURIComponent(name)}`,
  ]) {
    await visit(path);
    await follow(name);
    await page.getByRole("heading", { name }).waitFor();
  }
  await row("billing").getByRole("button", { name: "Dead-letter first" }).click();
  await confirm("Dead-letter", "Dead-lettered offset 0");
  await row("billing").getByText("Caught up").waitFor();
  await follow("Browse messages");
  await see("order-1");
  await visit("/queues/wide?partition=nobody");
  await see("Partition not found");
});

test("every option shows its value in force", async () => {
  await daemon.call("configure", { queue: "tuned", options: { retryDelay: 5000, retentionSeconds: 0 } });
  await signIn("/queues/tuned?tab=options");
  const option = (name = "") => page.getByRole("row").filter({ has: page.getByRole("cell", { name, exact: true }) });
  const value = (name = "") => option(name).getByRole("cell").nth(1).innerText();
  const values = await Promise.all(["retryDelay", "maxDeliveries", "partitionIdleSeconds", "retryBackoff"].map(value));
  assert.deepEqual(
    values.map((text) => text.trim()),
    ["5s", "20", "30d", "false"],
  );
  assert.doesNotMatch(await option("retryDelay").innerText(), /no effect/i);
  assert.doesNotMatch(await page.getByRole("table").innerText(), /–/);

  await daemon.call("configure", { queue: "tuned", options: { retryBackoff: { maxMs: 5000 } } });
  await click("Refresh");
  await option("retryDelay")
    .filter({ hasText: /No effect.*retryBackoff applies instead/s })
    .waitFor();
});

test("the result of an action in a drawer is shown above that drawer", async () => {
  await daemon.call("schedules/reports/yearly", { cron: "0 0 1 1 *", payload: 1 }, "PUT");
  await signIn("/schedules");
  await follow("yearly");
  await dialog().getByRole("button", { name: "Run now" }).click();
  await confirm("Run now", "Pushed a message");
  const isOnTop = await page.locator(".toast").evaluate((toast) => {
    const { x, y, width, height } = toast.getBoundingClientRect();
    return toast.contains(document.elementFromPoint(x + width / 2, y + height / 2));
  });
  assert(isOnTop);
});

test("the end of one result's time does not remove the next result", async () => {
  await daemon.call("schedules/reports/twice", { cron: "0 0 1 1 *", payload: 1 }, "PUT");
  await page.clock.install();
  await signIn("/schedules");
  await follow("twice");
  const runNow = async () => {
    await click("Run now");
    // The dialog loads after the next frame.
    await page.clock.runFor(100);
    await confirm("Run now", "Pushed a message");
    await page.getByRole("dialog").nth(1).waitFor({ state: "detached" });
  };
  await dialog().getByRole("button", { name: "Run now" }).waitFor();
  await page.clock.pauseAt((await page.evaluate(() => Date.now())) + 60_000);
  await runNow();
  await page.clock.runFor(5000);
  await runNow();
  // A busy browser runs the first result's timer before it paints the second result.
  await page.clock.fastForward(6000);
  assert.equal(await page.locator(".toast").count(), 1);
  await page.clock.runFor(5000);
  await page.locator(".toast").waitFor({ state: "detached" });
});

test("a page that has lost its only row gives way to the last page", async () => {
  const items = Array.from({ length: 51 }, (_, index) => ({ queue: "mail", transactionId: `m${index}`, payload: 1 }));
  await daemon.call("push", { items });
  for (let left = items.length; left > 0; left--) await daemon.settle("mail", "sender", { status: "dlq", error: "x" });
  await signIn("/dlq?queue=mail&offset=50");
  await follow("m0");
  await dialog().getByRole("button", { name: "Replay" }).click();
  await confirm("Replay", "Replayed 1 dead letter.");
  await row("m50").waitFor();
  assert.doesNotMatch(page.url(), /offset/);

  for (const [path, link] of Object.entries({
    "/queues?offset=5000": "mail",
    "/consumers?offset=50": "sender",
    "/queues/mail?tab=partitions&offset=50": "Default",
    "/messages?queue=mail&offset=500": "m50",
  })) {
    await visit(path);
    await row(link).first().waitFor();
  }
});

test("every kind of file on the storage page is explained", async () => {
  await signIn("/storage");
  const rows = page.getByRole("region", { name: "Disk use" }).locator("tbody tr");
  assert.match(await rows.filter({ hasText: "Spare" }).innerText(), /allocated in advance/);
  assert(!(await rows.locator("[data-title=Content]").allInnerTexts()).includes(""));
});
