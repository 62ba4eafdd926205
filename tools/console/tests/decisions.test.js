// A decision about an operation applies as the dialog states it, or fails and changes nothing.
import assert from "node:assert/strict";
import { test } from "node:test";
import { eventually } from "./daemon.js";
import { assertFits } from "./screens.js";
import { click, confirm, daemon, dialog, field, follow, page, problem, row, see, signIn, visit } from "./user.js";

const terms = { attemptMaxSeconds: 1, evidence: { requireResultId: true } };
const steps = { localCommit: "required", failureStep: "required", indeterminate: { maxAgeSeconds: 1 } };
await daemon.call("contracts/orders/billing", terms, "PUT");
await daemon.call("contracts/slow/billing", { ...terms, ...steps }, "PUT");

/** Attempts an order, reports the outcome with `step`, and returns the operation's path. */
async function attempt(order = "", step = "unknown", queue = "orders") {
  await daemon.call("push", { items: [{ queue, partition: order, transactionId: order, payload: 1 }] });
  const options = "consumerGroup=billing&reserve=true&leaseSeconds=600";
  const popped = /** @type {unknown} */ (
    JSON.parse(await daemon.call(`pop/queue/${queue}/partition/${order}?${options}`))
  );
  const [{ operation }] = /** @type {{messages: [{operation: Record<string, string>}]}} */ (popped).messages;
  const [path, owner] = [`operations/${operation.id}`, { ownerToken: operation.ownerToken, fence: operation.fence }];
  await daemon.call(`${path}/attempt`, { ...owner, attemptId: "1" });
  await daemon.call(`${path}/${step}`, {
    ...owner,
    ...(step === "confirm" ? { resultId: "ch_1" } : { attemptId: "1" }),
  });
  await eventually("the end of the call", async () => !(await daemon.call(path)).includes("callBefore"));
  return path;
}

async function enterResult(resultId = "") {
  await click("Reconcile");
  await field("The effect happened").check();
  await field("Result id").fill(resultId);
}

/** Lets a colleague take a step while the dialog is open, and checks that confirming it leaves no trace. */
async function overtake(verb = "", path = "", step = "", body = {}) {
  await daemon.call(`${path}/${step}`, body);
  // Each read converts this time from log time, so it varies by a millisecond.
  const record = async () => (await daemon.call(path)).replace(/"ownedUntil":".*?"/, "");
  const before = await record();
  await confirm(verb, "has changed since you read it");
  assert.equal(await record(), before);
  await dialog().getByRole("button", { name: "Cancel" }).click();
}

test("a result after did not happen confirms the effect, unless the user has not seen that decision", async () => {
  const path = await attempt("changed-mind");
  await signIn(`/${path}`);
  await enterResult("ch_1");
  await overtake("Record outcome", path, "reconcile", { outcome: "did_not_happen", reconciler: "bob" });
  await see("Pending effect");
  await enterResult("ch_1");
  await confirm("Record outcome", "Recorded that the effect happened");
  assert.match(await daemon.call(path), /"state":"effect_confirmed"/);
});

test("the second of two operators causes no double effect, but can then record one", async () => {
  const path = await attempt("two-operators");
  await signIn(`/${path}`);
  await enterResult("ch_2");
  await overtake("Record outcome", path, "reconcile", { outcome: "happened", reconciler: "bob", resultId: "ch_1" });
  await click("Record a result");
  await dialog().getByText("ch_1").waitFor();
  await field("Result id").fill("ch_1");
  await confirm("Record result", "Nothing was recorded");
  assert.doesNotMatch(await daemon.call(path), /double_effect/);
  await field("Result id").fill("ch_2");
  await confirm("Record result", "The operation has a double effect");
  await visit("/");
  await problem("double effect").getByRole("link", { name: "→" }).click();
  await row("two-operators").waitFor();
});

test("do not retry, terminate, compensate and reopen fail if a colleague was faster", async () => {
  const path = await attempt("siblings");
  const bob = { by: "bob", reason: "checked" };
  await signIn(`/${path}`);
  await click("Reconcile");
  await field("It did not happen, and do not retry").check();
  await field("Reason").fill("cancelled");
  await overtake("Record outcome", path, "reconcile", { outcome: "did_not_happen", reconciler: "bob" });
  await see("Pending effect");
  for (const [label, verb, step, body] of /** @type {const} */ ([
    ["Terminate", "Terminate", "terminate", bob],
    ["Record compensation", "Compensate", "compensate", { ...bob, resultId: "re_1" }],
    ["Reopen", "Reopen", "reopen", bob],
  ])) {
    await visit(`/${path}`);
    await click(label);
    await field("Reason").fill("my reason");
    if (step === "compensate") await field("Result id").fill("re_2");
    await overtake(verb, path, step, body);
  }
});

test("overdue local commits and failure steps lead to a list that has them, and are recorded there", async () => {
  await attempt("uncommitted", "confirm", "slow");
  await daemon.call(`${await attempt("declined", "deny", "slow")}/terminate`, { by: "bob", reason: "declined" });
  await eventually("the problem", async () => (await daemon.call("problems")).includes("2 overdue operations"));
  await signIn();
  await problem("2 overdue operations").getByRole("link", { name: "→" }).click();
  for (const [order, awaited, label] of [
    ["uncommitted", "Local commit missing", "Record local commit"],
    ["declined", "Failure step missing", "Record failure step"],
  ]) {
    await row(order).getByText(String(awaited)).waitFor();
    await assertFits(page, "overdue operations");
    await follow(order);
    await click(label);
    await field("Reason").fill("done by hand");
    await confirm("Record", String(label).replace("Record", "Recorded the"));
    await page.goBack();
  }
  await see("No operation is overdue");
  assert.doesNotMatch(await daemon.call("problems"), /operations_overdue/);
});
