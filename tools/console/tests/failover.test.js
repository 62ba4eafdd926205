// The console of a follower in a cluster with tokens.
import assert from "node:assert/strict";
import { test } from "node:test";
import { eventually, startCluster } from "./daemon.js";
import { click, confirm, field, follow, page, see, signIn } from "./user.js";

async function push(transactionId = "") {
  await click("Push message");
  await field("Payload (JSON)").fill("1");
  await field("Transaction id").fill(transactionId);
  await confirm("Push", "Pushed a message");
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

test("a user signs in at a follower, and continues after the leader and the majority were lost", async (context) => {
  const { nodes, stop } = await startCluster();
  context.after(stop);
  const leader = await eventually("a leader", async () => {
    for (const node of nodes) if ((await node.call("raft/status")).includes('"role":"leader"')) return node;
  });
  const [follower, third] = nodes.filter((node) => node !== leader);
  assert(follower && third);
  const pending = page.locator(".stat", { hasText: "Pending" });
  await leader.call("configure", { queue: "orders" });
  await signIn(`${follower.url}/queues/orders`, leader.token("--role", "read-write", "--subject", "carol"));
  await push("before");

  await leader.kill();
  await eventually("a new leader", () => follower.call("resources/queues").catch(() => ""));
  await push("between");
  await pending.filter({ hasText: /2\s*now/ }).waitFor();

  await third.kill();
  await pending.getByText("as of").waitFor();
  await page.locator(".health").getByText("critical").waitFor();
  await follow("Runbooks");
  await see("All runbooks");
  await page.goBack();
  await see("leader");

  await leader.restart();
  await pending.filter({ hasText: /2\s*now/ }).waitFor();
  await push("after");
  const stored = await leader.call("messages?queue=orders");
  assert.equal(stored.match(/"producerSub":"carol"/g)?.length, 3);
});
