// Disk and memory use in the console.
import assert from "node:assert/strict";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { eventually, startDaemon } from "./daemon.js";
import { follow, page, problem, see } from "./user.js";

test("queues show their own size, and consumed data without retention needs attention", async (context) => {
  const own = await startDaemon({ authenticated: false, settings: ["--log-consumed-warning-bytes=1MiB"] });
  context.after(() => own.stop());
  for (let round = 0; round < 4; round++) {
    await own.call("push", { items: [{ queue: "scans", payload: "x".repeat(512 << 10) }] });
    await own.call("push", { items: Array.from({ length: 50 }, () => ({ queue: "orders", payload: 1 })) });
  }
  await own.call("pop/queue/scans?autoAck=true&batch=4");

  await page.goto(`${own.url}/queues?sort=bytes`);
  await see("No retention");
  const rows = await page.locator("tbody tr").allTextContents();
  assert.match(rows[0] ?? "", /^scans.*2 MiBNo retention 2 MiB$/);
  assert.match(rows[1] ?? "", /^orders.*8\.4 KiB 0 B$/);
  await follow("Overview");
  await problem("No retention").getByRole("link", { name: "→" }).click();
  await page.getByRole("note").getByText("completedRetentionSeconds").waitFor();
});

test("memory is shown with its parts, and rejections need attention", async (context) => {
  const own = await startDaemon({ authenticated: false, settings: ["--memory-limit=64MiB"] });
  context.after(() => own.stop());
  await page.goto(`${own.url}/storage`);
  await see("of 64 MiB (setting)");
  assert.equal(await page.getByText("being rejected").count(), 0);

  // The partitions of small queues are not moved to disk.
  let count = 0;
  const item = () => ({ queue: `q${Math.floor(count / 40)}`, partition: `${count++}`.padEnd(200, "x"), payload: 1 });
  const fill = async () => {
    while (count < 500_000) await own.call("push", { items: Array.from({ length: 500 }, item) });
  };
  await assert.rejects(fill, /memory\.limit/);
  // Background work can free a little memory, so each attempt fills it again.
  await eventually("the rejections to be shown", async () => {
    await assert.rejects(fill, /memory\.limit/);
    await page.goto(own.url);
    const link = problem("Memory full").filter({ hasText: "memory.limit" }).getByRole("link", { name: "→" });
    try {
      await link.click({ timeout: 8000 });
      await page.getByRole("alert").getByText("being rejected").waitFor({ timeout: 8000 });
      return true;
    } catch {
      return false;
    }
  });
  await page
    .getByRole("region", { name: "Memory" })
    .getByRole("row", { name: /Partitions.*MiB/ })
    .waitFor();
});

test("the storage page shows compressed bytes", async (context) => {
  const own = await startDaemon({
    authenticated: false,
    settings: ["--log-segment-bytes=1MiB", "--log-compression=eager"],
  });
  context.after(() => own.stop());
  for (let round = 0; round < 4; round++)
    await own.call("push", { items: [{ queue: "scans", payload: "x".repeat(400_000) }] });
  await eventually("compression", async () =>
    /"compressed":\{"segments":[1-9]/.test(await own.call("console/storage")),
  );
  await page.goto(`${own.url}/storage`);
  assert.match(
    await page.locator(".stats").first().innerText(),
    /Local\s+[\d.]+ MiB.*Compressed\s+[1-9].*originally [1-9].*tiering is off/s,
  );
});

test("the storage page shows remote bytes", async (context) => {
  const store = mkdtempSync(join(tmpdir(), "comb-console-"));
  const tiering = [`--archive=${store}`, "--tiering-local-bytes=1", "--log-compression=eager"];
  const own = await startDaemon({ authenticated: false, settings: ["--log-segment-bytes=1MiB", ...tiering] });
  context.after(() => own.stop().then(() => rmSync(store, { recursive: true })));
  for (let round = 0; round < 8; round++)
    await own.call("push", { items: [{ queue: "scans", payload: "x".repeat(400_000) }] });
  await eventually("tiering", async () => /"remote":\{"segments":[1-9]/.test(await own.call("console/storage")));
  await page.goto(`${own.url}/storage`);
  assert.match(await page.locator(".stats").first().innerText(), /Remote\s+[1-9].*only in the archive/s);
});
