// Every problem leads to what it counts and to its runbook, and a team sees only the problems that affect it.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { importSource } from "./bundle.js";
import { eventually, startDaemon, startTrial } from "./daemon.js";
import { Passage } from "./incidents/runbook.js";
import { schedule } from "./records.js";
import { click, daemon, dialog, follow, page, problem, row, see, signIn } from "./user.js";

const { RULES, destination } = /** @type {typeof import("../src/components/destinations")} */ (
  await importSource("console/src/components/destinations.ts")
);
const { SECTIONS } = /** @type {typeof import("../src/shell/sections")} */ (
  await importSource("console/src/shell/sections.ts")
);
const source = readFileSync(join(import.meta.dirname, "../../../src/storage/problems/codes.rs"), "utf8");
const CODES = [...source.matchAll(/^ +\w+ "(\w+)" (?:Critical|Warning|Info) "(.+)"$/gm)].map(
  ([, code = "", runbook = ""]) => ({ code, runbook }),
);

test("every code has a rule that leads to a page the user may open, and the runbook that the index names", () => {
  assert.deepEqual(Object.keys(RULES).sort(), CODES.map(({ code }) => code).sort());
  const index = Passage.section("problems").text.split("\n");
  for (const { code, runbook } of CODES) {
    assert(index.find((line) => line.includes(`\`${code}\``))?.includes(`(#${runbook})`), `${code} in the index`);
    assert(Passage.section(runbook).text);
    for (const affected of [{}, { member: "m" }, { queue: "q", group: "g" }, { queue: "q", subject: "kv" }]) {
      for (const seesNode of [true, false]) {
        const to = destination({ code, runbook, severity: "info", cause: "", remedy: "", ...affected }, seesNode);
        const section = SECTIONS.find(({ path }) => path === /^\/[^/?]*/.exec(to?.href ?? "/")?.[0]);
        assert(section && (seesNode || !section.node), `${code} leads to ${to?.href}`);
      }
    }
  }
});

test("problems of timers, schedules, tables and ephemeral queues lead to them", async (context) => {
  const own = await startDaemon({ settings: ["--metrics-late-seconds=1", "--kv-memory-bytes=20000"] });
  context.after(() => own.stop());
  await own.call("configure", { queue: "full", maxBacklog: { messages: 1 } });
  await own.call("push", { items: [{ queue: "full", payload: 1 }] });
  await own.call("timers", { operations: [{ ...schedule("full", "reminder"), delayMs: 1 }] });
  await own.call("schedules/reports/nightly", { cron: "0 0 1 1 *", payload: "monthly figures" }, "PUT");
  await own.call("schedules/reports/nightly/pause", {});
  await own.call("kv", {
    operations: [{ op: "put", ns: "cache", key: "k", value: "x".repeat(18_500), forever: true }],
  });
  await own.call("ephemeral/configure", { queue: "live", options: { maxLength: 1 } });
  const pushLive = () => own.call("ephemeral/push", { queue: "live", messages: [{ payload: 1 }] });
  await assert.rejects(pushLive().then(pushLive), /queue_full/);
  for (const code of ["timers_late", "schedule_paused", "table_low", "backlog_full"])
    await eventually(code, async () => (await own.call("problems")).includes(code));

  await signIn(own.url, own.admin);
  for (const [text, target] of /** @type {const} */ ([
    ["has been due for", () => row("reminder")],
    ["is paused", () => dialog().getByText("monthly figures")],
    ["the kv table", () => row("cache")],
    ["Ephemeral queue", () => row("live")],
  ])) {
    await problem(text).getByRole("link", { name: "→" }).click();
    await target().waitFor();
    await page.goBack();
  }
});

test("a team sees the shared policy that rejects it, and nothing of another team's", async () => {
  const push = (queue = "") => daemon.call("push", { items: [{ queue, payload: 1 }] });
  await daemon.call("policies/finance", { queues: ["billing.*", "payroll.*"], quotas: { queues: 1 } }, "PUT");
  await push("payroll.salaries");
  await assert.rejects(push("billing.invoices"), /quota_exceeded/);
  await eventually("the problem", async () => (await daemon.call("problems")).includes("quota_reached"));

  const billing = daemon.token("--role", "admin", "--queue", "billing.*");
  await signIn("/", billing);
  await problem("Quota reached").getByRole("link", { name: "→" }).click();
  await page.getByRole("region", { name: "finance" }).getByText("1 for all its queues").waitFor();
  assert.doesNotMatch(await page.locator("main").innerText(), /payroll|1 of 1/);
  const commands = "combctl status || true; combctl policies list; combctl policies show finance";
  const terminal = daemon.shell(`export COMB_TOKEN=${billing}; ${commands}`);
  assert.match(terminal, /quota_reached.*shared policy.*finance +billing\.\*.*\(shared\).*queues +- +1/s);
  assert.doesNotMatch(terminal, /payroll|1 of 1/);

  await click("Sign out");
  const mail = daemon.token("--role", "admin", "--queue", "mail.*");
  await signIn("/policies", mail);
  await see("No policies apply to your queues");
  await see("Healthy");
  assert.doesNotMatch(daemon.shell(`COMB_TOKEN=${mail} combctl status`), /quota/);
});

test("without a leader, every problem links to the runbook of the cluster", async (context) => {
  const { nodes, stop } = await startTrial();
  context.after(stop);
  const [first, second, third] = nodes;
  assert(first && second && third);
  await page.goto(`${second.url}/queues`);
  await see("Healthy");
  // The trial would restart a node that is killed.
  for (const node of [first, third]) process.kill(node.process, "SIGSTOP");
  try {
    const list = await eventually("the loss of the leader", async () => {
      const text = await (await fetch(`${second.url}/api/v1/status/problems`)).text();
      return text.includes('"no_leader"') && text.includes('"not_ready"') && text;
    });
    assert.deepEqual(new Set(String(list).match(/#[\w-]+/g)), new Set(["#a-cluster-is-degraded"]));
    await page.locator(".notice", { hasText: "knows no leader" }).getByRole("link", { name: "Runbook" }).waitFor();
    await follow("Runbook");
    await page.getByRole("heading", { name: "A cluster is degraded" }).waitFor();
  } finally {
    for (const node of [first, third]) process.kill(node.process, "SIGCONT");
  }
});
