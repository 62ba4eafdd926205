// Five incidents from the alert to the fix, in a terminal. Every command is read from docs/RUNBOOKS.md.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Passage } from "./incidents/runbook.js";
import { failingArchive, fullDisk, lostOrder, providerOutage, stuckPartition } from "./incidents/scenes.js";

const STATUS = Passage.section("runbooks").command("status");

test("terminal: a stuck partition", async (context) => {
  const {
    daemon: { shell },
    runbook,
    failAgain,
    verify,
  } = await stuckPartition(context);
  assert.match(shell(STATUS), /partition_stuck.*billing/s);
  assert.match(shell(runbook.command()), /eu .*backoff .*unknown currency/);
  shell(runbook.row("backoff").command());
  await failAgain();
  assert.match(shell(runbook.command()), /eu .*backoff +2 .*still an unknown currency/);
  shell(runbook.row("can never succeed").command());
  await verify();
});

test("terminal: a provider outage", async (context) => {
  const {
    daemon: { shell },
    runbook,
    verifyPaused,
    catchUp,
    verify,
  } = await providerOutage(context);
  assert.equal(shell(runbook.command()).match(/provider returned 503/g)?.length, 2);
  const outage = runbook.follow("a provider is down");
  shell(outage.command("pause"));
  await verifyPaused();
  assert.match(shell(STATUS), /group_paused/);
  shell(outage.command("limit"));
  shell(outage.command("resume"));
  shell(outage.follow("Retry").row("backoff").command());
  assert.match(shell(outage.command("dlq list")), /order-1/);
  shell(outage.command("dlq replay"));
  await catchUp();
  shell(outage.command("none"));
  await verify();
});

test("terminal: a full disk", async (context) => {
  const {
    daemon: { shell },
    runbook,
    verify,
  } = await fullDisk(context);
  assert.match(shell(STATUS, 1), /disk_full/);
  assert.match(shell(runbook.command("queues list")), /scans .*MiB/);
  shell(runbook.row("consumed").command());
  shell(runbook.command("status --wait"));
  await verify();
});

test("terminal: a failing archive", async (context) => {
  const {
    daemon: { shell },
    runbook,
    archive,
    repairStore,
    verify,
  } = await failingArchive(context);
  assert.match(shell(runbook.command("status"), 1), /archive_failing/);
  repairStore();
  shell(runbook.command("status --wait"));
  shell(runbook.command("verify").replace("URL", archive));
  await verify();
});

test("terminal: a lost order", async (context) => {
  const {
    daemon: { shell },
    runbook,
    verify,
  } = await lostOrder(context);
  for (const search of ["find order", "--pointer"]) {
    const found = shell(runbook.command(search));
    assert.match(found, /billing +dead_letter.*shipping +completed/s);
    assert.match(shell(/combctl dlq show \S+/.exec(found)?.[0]), /address service timed out/);
  }
  shell(runbook.row("dead_letter").command());
  await verify();
});
