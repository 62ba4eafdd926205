// The console of a shard.
import assert from "node:assert/strict";
import { test } from "node:test";
import { startDaemon } from "./daemon.js";
import { click, daemon, dialog, follow, page, see, signIn, visit } from "./user.js";

test("a shard is named on every page, and links to the others unless it is inactive", async () => {
  const others = page.getByRole("navigation", { name: "Other shards" });
  const targets = () =>
    others.locator("a[href]").evaluateAll((all) => all.map((link) => link.getAttribute("href") ?? ""));
  await Promise.all([page.waitForResponse("**/api/v1/shards"), signIn()]);
  assert.doesNotMatch(await page.locator("main").innerText(), /shard/i);

  const own = /** @type {unknown} */ (JSON.parse(await daemon.call("shards")));
  const { id } = /** @type {{id: string}} */ (own);
  const urls = ["http://127.0.0.1:1", "https://127.0.0.1:2/comb"];
  const shards = [
    { id, urls: [daemon.url] },
    { id: "other", urls },
  ];
  const map = { deployment: "shop", version: 1, shards, rules: [] };
  await daemon.call("shards", { shard: 0, map }, "PUT");
  await visit("/");
  await see("This is shard 0");
  await follow("Queues");
  await see("this shard only");
  assert.deepEqual(await targets(), urls);

  // A daemon rejects such URLs, and becomes inactive only by a restore.
  const response = { shard: 0, active: true, map };
  await page.route("**/api/v1/shards", (route) => route.fulfill({ json: response }));
  shards.push({ id: "invalid", urls: ["javascript:alert(1)", "//127.0.0.1:3", "/queues"] });
  shards.push({ id: "removed-3", urls: ["http://removed-3.invalid"] });
  await visit("/");
  await others.getByText("Shard 2").waitFor();
  assert.deepEqual(await targets(), urls);
  response.active = false;
  await visit("/dlq");
  await page.getByRole("alert").getByText("Shard 0 is inactive").waitFor();
  assert.equal(await others.count(), 0);
});

test("an action on a whole spread queue is rejected, because it would reach only this shard", async (context) => {
  const own = await startDaemon({ authenticated: false });
  context.after(() => own.stop());
  const id = /"id":"(.*?)"/.exec(await own.call("shards"))?.[1];
  const shards = [
    { id, urls: [own.url] },
    { id: "other", urls: ["http://127.0.0.1:1"] },
  ];
  const rules = [{ prefix: "shop.", shards: [0, 1] }];
  await own.call("shards", { shard: 0, map: { deployment: "shop", version: 1, shards, rules } }, "PUT");
  for (const queue of ["shop.orders", "pinned"]) await own.call("configure", { queue });
  for (const [queue, text] of Object.entries({ "shop.orders": "use combctl", pinned: "This permanently deletes" })) {
    await page.goto(`${own.url}/queues/${queue}`);
    await click("Delete queue");
    await see(text);
    assert.equal(await dialog().getByRole("button", { name: "Delete" }).isDisabled(), queue !== "pinned");
  }
});
