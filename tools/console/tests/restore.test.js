// After a real restore, an operator cancels and releases held work while a library worker with a lookup is running.
import assert from "node:assert/strict";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { importWorkerLibrary } from "./bundle.js";
import { eventually, startDaemon } from "./daemon.js";
import { assertFits } from "./screens.js";
import { click, confirm, daemon, dialog, field, follow, page, problem, row, see, signIn } from "./user.js";

/** @typedef {import("./daemon.js").Daemon} Daemon */

const { Worker } = await importWorkerLibrary();

/** The provider's books, which no restore rewinds. It does not deduplicate. @type {{order: string, key: string}[]} */
const charges = [];
const charged = () => charges.map(({ order }) => order).sort();
/** The orders whose `failed` step has run. @type {string[]} */
const failed = [];

/** Returns a function that stops the worker. @param {Daemon} daemon */
function startWorker({ url, admin }) {
  const worker = new Worker({ url, token: admin });
  worker.effect("orders", {
    group: "billing",
    // After a restore, a worker waits for their sum before it trusts an empty lookup.
    timeoutSeconds: 5,
    graceSeconds: 5,
    handler: (/** @type {string} */ order, /** @type {string} */ key) => `ch_${charges.push({ order, key })}`,
    lookup: (/** @type {string} */ key) => charges.flatMap((it, index) => (it.key === key ? `ch_${index + 1}` : [])),
    failed: (/** @type {{data: string}} */ message) => void failed.push(message.data),
  });
  const stopping = new AbortController();
  const running = worker.run({ signal: stopping.signal });
  return () => {
    stopping.abort();
    return running;
  };
}

/** @param {Daemon} daemon @param {string[]} orders */
const push = (daemon, ...orders) =>
  daemon.call("push", {
    items: orders.map((order) => ({ queue: "orders", partition: order, transactionId: order, payload: order })),
  });

/** @param {Daemon} daemon */
const count = async (daemon, filter = "") =>
  (await daemon.call(`operations?queue=orders&${filter}`)).split('"providerKey"').length - 1;

/** Leaves five orders waiting in a backup. Afterwards two of them are charged, and the backup is restored. */
async function restoreAfterTwoCharges(home = "") {
  const stop = startWorker(daemon);
  await push(daemon, "early");
  await eventually("the first charge", async () => (await count(daemon, "verdict=complete&settled=true")) === 1);
  await stop();
  await push(daemon, "paid-1", "paid-2", "cancelled", "waiting-1", "waiting-2");
  daemon.shell(`combctl --data "$data" backup ${home}/backup`);

  const pop = "consumerGroup=billing&batch=1&leaseSeconds=600";
  for (const order of ["cancelled", "waiting-1", "waiting-2"])
    assert.match(await daemon.call(`pop/queue/orders/partition/${order}?${pop}`), new RegExp(order));
  const stopAgain = startWorker(daemon);
  await eventually("two more charges", async () => (await count(daemon, "verdict=complete&settled=true")) === 3);
  await stopAgain();
  assert.deepEqual(charged(), ["early", "paid-1", "paid-2"]);

  daemon.shell(`combctl --data ${home}/backup restore ${home}/restored`);
  return startDaemon({ directory: join(home, "restored") });
}

test("after a restore, no order is charged twice, and a cancelled one is not charged", async (context) => {
  const home = mkdtempSync(join(tmpdir(), "comb-console-"));
  const restored = await restoreAfterTwoCharges(home);
  let stopWorker = () => Promise.resolve();
  context.after(async () => {
    await stopWorker();
    await restored.stop();
    rmSync(home, { recursive: true });
  });

  await signIn(`${restored.url}/operations`, restored.admin);
  await see("0 held operations and up to 5 undelivered messages in doubt");
  await follow("Overview");
  await problem("in doubt after a restore").getByRole("link", { name: "Review held work" }).click();
  await click("Release");
  await dialog().getByText("0 held operations and up to 5 undelivered messages").waitFor();
  await field("Reason").fill("no other cancellations");

  // The lookups find two charges, and the other three orders become held operations that the preview lacks.
  stopWorker = startWorker(restored);
  await eventually("the lookups", async () => (await count(restored, "verdict=complete&settled=true")) === 3);
  await eventually("the hold", async () => (await count(restored, "awaiting=release")) === 3);
  await confirm("Release", "nothing was released");
  assert.equal(await count(restored, "awaiting=release"), 3);
  await click("Cancel");
  await click("Release");
  await dialog().getByText("3 held operations and up to 0 undelivered messages").waitFor();
  await assertFits(page, "release");
  await click("Cancel");

  await row("cancelled").getByText("Held").waitFor();
  await assertFits(page, "held work");
  await follow("cancelled");
  await click("Reconcile");
  await field("It did not happen, and do not retry").check();
  await field("Reason").fill("cancelled before the restore");
  const changes = /** @type {string[]} */ ([]);
  page.on("request", (request) => request.method() === "POST" && changes.push(new URL(request.url()).pathname));
  await confirm("Record outcome", "did not happen, and terminated the operation");
  assert.deepEqual(changes, ["/api/v1/transaction"]);

  await follow("← All operations");
  await follow("Review held work →");
  await click("Release");
  await dialog().getByText("waiting-1").waitFor();
  assert.doesNotMatch(await dialog().locator("code").allTextContents().then(String), /cancelled|paid/);
  assert.deepEqual(charged(), ["early", "paid-1", "paid-2"]);
  await field("Reason").fill("no other cancellations");
  await confirm("Release", "Released 2 operations");
  await see("No work is held");

  await eventually("the released orders", async () => (await count(restored, "verdict=complete&settled=true")) === 5);
  await eventually("the failed step", () => Promise.resolve(failed.includes("cancelled")));
  await stopWorker();
  assert.deepEqual(charged(), ["early", "paid-1", "paid-2", "waiting-1", "waiting-2"]);
  assert.match(await restored.call("operations?key=cancelled"), /"verdict":"failed"/);
  assert.equal(await count(restored, "settled=false"), 0);
  assert.doesNotMatch(await restored.call("problems"), /work_held|double_effect/);
});
