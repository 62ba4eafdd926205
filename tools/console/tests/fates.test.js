// A message has the same state on every page, and a link opens the message that it names.
import assert from "node:assert/strict";
import { test } from "node:test";
import { loaded } from "./browser.js";
import { batch, schedule } from "./records.js";
import { click, daemon, dialog, follow, navigate, page, row, see, signIn } from "./user.js";

/** @param {unknown} payload */
const push = (queue = "", transactionId = "", payload = transactionId) =>
  daemon.call("push", { items: [{ queue, transactionId, payload }] });

/** @param {import("playwright-core").Locator} within */
const fact = (within, label = "") =>
  within
    .locator(".facts > div")
    .filter({ has: page.locator("dt").getByText(label, { exact: true }) })
    .locator("dd");

/** Checks a message's state in Find, in the detail that Find opens, in the list and in its filter. */
async function expectState(queue = "", id = "", state = "") {
  await navigate(`/find?queue=${queue}&id=${id}`);
  for (const within of [page.locator("article"), dialog()]) {
    assert.equal(await fact(within, "Status").locator(".badge").innerText(), state, id);
    assert.equal(await within.locator(".group-states .badge").first().innerText(), state, id);
    assert.equal(await within.locator(".badge.good").count(), 0, id);
    if (!(await dialog().count())) await follow(id);
  }
  await navigate(`/messages?queue=${queue}`);
  assert.equal(await row(id).locator(".badge").innerText(), state, id);
  for (const [label, rows] of Object.entries({ [state]: 1, Completed: 0 })) {
    await page.getByLabel("Status").selectOption({ label });
    await click("Search");
    await loaded(page);
    assert.equal(await row(id).count(), rows, `${id} as ${label}`);
  }
}

test("purged, replayed and failed messages are never shown as completed", async () => {
  const ids = ["purged", "replayed", "failed-again"];
  for (const id of ids) await push("orders", id);
  for (const error of ids) await daemon.settle("orders", "billing", { status: "dlq", error });
  await daemon.call("dlq?queue=orders&transactionId=purged", undefined, "DELETE");
  await daemon.call("dlq/replay?queue=orders&transactionId=failed-again", { scope: "group" });
  await daemon.settle("orders", "billing", { status: "dlq", error: "declined twice" });
  await daemon.call("dlq/replay?queue=orders&transactionId=replayed", { scope: "group" });
  await signIn();
  await expectState("orders", "purged", "Dead letter removed");
  await expectState("orders", "replayed", "Pending");
  await expectState("orders", "failed-again", "Dead letter");
  await navigate("/find?id=failed-again");
  await follow("Open dead letter →");
  await dialog().getByText("declined twice").waitFor();
});

test("a message that may have been dropped is uncertain, with the reason", async () => {
  const options = { deadLetterQueue: false, dlqAfterMaxRetries: false, retryLimit: 0 };
  await daemon.call("configure", { queue: "lossy", options });
  await push("lossy", "dropped");
  await daemon.settle("lossy", "billing", { status: "failed" });
  await signIn("/find?id=dropped");
  await see("The queue keeps no dead letters");
  await follow("dropped");
  await dialog().getByText("The queue keeps no dead letters").waitFor();
  await expectState("lossy", "dropped", "Uncertain");
});

test("a delayed message and a timer are found by their transaction ids", async () => {
  const delayed = { op: "push", queue: "later", txn: "renew-1", data: "renewal", delayMs: 3_600_000 };
  await batch("timers", delayed, { ...schedule("later", "some-key", '"reminder"'), txn: "remind-1" });
  await signIn();
  for (const [id, payload] of Object.entries({ "renew-1": "renewal", "remind-1": "reminder" })) {
    for (const path of ["/find", "/timers", "/timers?queue=later"]) {
      await navigate(path);
      await page.locator("main").getByLabel("Transaction id").fill(id);
      await click("Search");
      await loaded(page);
      assert.equal(await page.getByText("may never have been pushed").count(), 0);
      await page.getByRole("row").filter({ hasText: id }).getByRole("link").click();
      await dialog().getByText(payload).waitFor();
    }
  }
});

test("each link to the older of two messages with one id opens that one", async () => {
  await daemon.call("configure", { queue: "twins", options: { dedupWindowSeconds: 0 } });
  for (const payload of ["older", "newer"]) await push("twins", "twin", payload);
  await daemon.settle("twins", "billing", { status: "dlq" });
  const expectOlder = async () => {
    await page.waitForURL(/\/messages.*message=twin/);
    assert.equal(await fact(dialog(), "Offset").innerText(), "0");
    assert.match(await dialog().innerText(), /older/);
  };
  await signIn("/messages?queue=twins");
  await row("twin").filter({ hasText: "older" }).getByRole("link").click();
  await expectOlder();
  await navigate("/find?id=twin");
  await page.locator("article").filter({ hasText: "older" }).getByRole("link", { name: "twin", exact: true }).click();
  await expectOlder();
  await navigate("/find?id=twin");
  await follow("Open dead letter →");
  await fact(dialog(), "Message").getByRole("link").click();
  await expectOlder();
});
