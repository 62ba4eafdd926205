// The cluster page, on a single node and on the three nodes of `combctl cluster trial`.
import assert from "node:assert/strict";
import { test } from "node:test";
import { startTrial } from "./daemon.js";
import { assertFits } from "./screens.js";
import { confirm, page, see, signIn } from "./user.js";

const row = (text = "") => page.getByRole("row").filter({ hasText: text });

test("the cluster page of a single node says so", async () => {
  await signIn("/cluster");
  await see("This is a single node");
});

test("the cluster page transfers leadership, and shows a lost member and a lost majority", async (context) => {
  const { nodes, stop } = await startTrial();
  context.after(stop);
  const [first, second, third] = nodes;
  assert(first?.role === "leader" && second && third);
  await page.goto(`${second.url}/cluster`);
  await see("3 of 3");
  assert.match(await row(first.address).innerText(), /Leader/);
  assert.match(await row(second.address).innerText(), /This node.*Voter.*Reachable/s);
  await row(third.address)
    .filter({ hasText: /Ready.*B\d+\.\d+\.\d+/s })
    .waitFor();
  await assertFits(page, "cluster members");

  await row(third.address).getByRole("button", { name: "Make leader" }).click();
  await confirm("Transfer", "is now the leader");
  await row(third.address).getByText("Leader", { exact: true }).waitFor();

  // The trial would restart a node that is killed.
  process.kill(first.process, "SIGSTOP");
  try {
    await row(first.address).getByText("Unreachable").waitFor();
    await see("if one more voter fails");
    await see("does not respond");
    process.kill(third.process, "SIGKILL");
    await see("This node has no leader");
    await page.reload();
    await see("as this node last knew them");
  } finally {
    process.kill(first.process, "SIGCONT");
  }
});
