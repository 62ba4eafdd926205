// Five incidents from the alert to the fix, in the console, with the controls that docs/RUNBOOKS.md names.
import assert from "node:assert/strict";
import { test } from "node:test";
import { failingArchive, fullDisk, lostOrder, providerOutage, stuckPartition } from "./incidents/scenes.js";
import { click, confirm, dialog, field, follow, page, problem, row, see, signIn } from "./user.js";

/** @param {import("./daemon.js").Daemon} daemon */
const open = (daemon, role = "read-write") => signIn(daemon.url, daemon.token("--role", role));
const clickIn = (partition = "", name = "") => row(partition).getByRole("button", { name }).click();

async function allClear() {
  await click("Refresh");
  await see("Healthy");
}

test("browser: a stuck partition", async (context) => {
  const { daemon, runbook, failAgain, verify } = await stuckPartition(context);
  await open(daemon);
  await problem("Partition stuck")
    .getByRole("link", { name: runbook.control("Inspect group") })
    .click();
  assert.match(await row("eu").innerText(), /Backoff.*unknown currency.*Next retry/s);
  await clickIn("eu", runbook.control("Retry now"));
  await confirm("Retry", "Ended the backoff");
  await failAgain();
  await click("Refresh");
  await see("still an unknown currency");
  await clickIn("eu", runbook.control("Dead-letter first"));
  await confirm("Dead-letter", "Dead-lettered offset 0");
  await verify();
  await follow("Overview");
  await problem("Partition stuck").waitFor({ state: "detached" });
});

test("browser: a provider outage", async (context) => {
  const { daemon, runbook, verifyPaused, catchUp, verify } = await providerOutage(context);
  await open(daemon, "admin");
  await problem("Partition stuck").getByRole("link", { name: "→" }).click();
  for (const partition of ["eu", "asia"]) await row(partition).getByText("provider returned 503").waitFor();
  const [outage, groupPage] = [runbook.follow("a provider is down"), page.url()];
  await click(outage.control("Pause"));
  await field("Reason").fill("provider outage");
  await confirm("Pause", "Paused by alice until it is resumed: provider outage");
  await verifyPaused();

  const limit = async (rate = "", concurrency = "", result = "") => {
    await click(outage.control("Limits"));
    await field("Messages per second").fill(rate);
    await field("Partitions leased at once").fill(concurrency);
    await confirm("Save", result);
  };
  await limit("100", "20", "Limited to 100 messages per second and 20 partitions at once");
  await click(outage.control("Resume"));
  await confirm("Resume", "Resumed billing.");
  await clickIn("eu", outage.follow("Retry").control("Retry now"));
  await confirm("Retry", "Ended the backoff");

  await page
    .getByRole("main")
    .getByRole("link", { name: outage.control("Dead letters") })
    .click();
  await page.getByLabel(outage.control("Failed in the last")).fill("2h");
  await click("Search");
  await click(outage.control("Replay all matching"));
  await confirm("Replay", "Replayed 1 dead letter.");
  await catchUp();
  await page.goto(groupPage);
  await limit("", "", "Removed the limits");
  await verify();
  await allClear();
});

test("browser: a full disk", async (context) => {
  const { daemon, runbook, verify } = await fullDisk(context);
  await open(daemon);
  await see("1 critical");
  await problem("Disk full")
    .getByRole("link", { name: runbook.control("Inspect storage") })
    .click();
  await page.getByRole("link", { name: runbook.control("Largest queues") }).click();
  await page.locator("td:first-child a").first().click();
  await follow(runbook.control("Options"));
  await click(runbook.control("Edit options"));
  for (const [, name, value = ""] of runbook
    .row("consumed")
    .command()
    .matchAll(/(\w+)=(\w+)/g))
    await (value === "true" ? field(name).selectOption(value) : field(name).fill(value));
  await confirm("Save", "This changes the retention");
  await confirm("Change retention", "Saved retentionEnabled, completedRetentionSeconds.");
  await verify();
  await allClear();
});

test("browser: a failing archive", async (context) => {
  const { daemon, runbook, repairStore, verify } = await failingArchive(context);
  await open(daemon, "read-only");
  await see("1 critical");
  await follow(runbook.control("Overview"));
  assert.match(await problem("Archive failing").innerText(), /archive\.url/);
  assert.equal(
    await problem("Archive failing").getByRole("link", { name: "Runbook" }).getAttribute("href"),
    "/runbooks/the-archive-is-behind",
  );
  repairStore();
  await verify();
  await allClear();
});

test("browser: a lost order", async (context) => {
  const { daemon, runbook, verify } = await lostOrder(context);
  await open(daemon);
  await page.getByPlaceholder(runbook.control("Find a transaction id")).fill(" order-4711 ");
  await page.keyboard.press("Enter");
  const groups = page.getByRole("list", { name: "Consumer groups" });
  assert.match(await groups.innerText(), /billing\s+Dead letter.*shipping\s+Completed/s);
  await follow(runbook.control("By payload"));
  for (const [label, value] of Object.entries({ Queue: "orders", "JSON pointer": "/order/id", Value: "4711" }))
    await page.getByLabel(label, { exact: true }).fill(value);
  await click("Search");
  await groups.getByRole("link", { name: runbook.control("Open dead letter") }).click();
  await dialog().getByText("address service timed out").waitFor();
  await click(runbook.control("Replay"));
  await confirm("Replay", "Replayed 1 dead letter.");
  await verify();
});
