/** The renewal thread, in each way that an application is run. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { test, type TestContext } from "node:test";
import { fileURLToPath } from "node:url";
import { buildSync, type Format } from "esbuild";
import { shop, until } from "./support.js";

const root = fileURLToPath(new URL("../..", import.meta.url));
const program = join(root, "test/blocking_worker.ts");

function directory(t: TestContext): string {
  const path = mkdtempSync(join(tmpdir(), "comb-thread-"));
  t.after(() => rmSync(path, { recursive: true }));
  return path;
}

function bundle(t: TestContext, format: Format): string {
  const outfile = join(directory(t), format === "esm" ? "app.mjs" : "app.cjs");
  const external = ["@opentelemetry/api"];
  buildSync({ entryPoints: [program], bundle: true, minify: true, platform: "node", format, outfile, external });
  return outfile;
}

const launchers: Record<string, (t: TestContext) => string[]> = {
  "under tsx": () => ["--import", "tsx", program],
  "in a CommonJS bundle": (t) => [bundle(t, "cjs")],
  "in an ES module bundle": (t) => [bundle(t, "esm")],
};

for (const [name, launcher] of Object.entries(launchers)) {
  test(`finished work is acknowledged while the event loop is blocked ${name}`, async (t) => {
    const { comb } = await shop(t);
    const release = join(directory(t), "release");
    await comb.client.push("orders", { release });
    const child = spawn(process.execPath, [...launcher(t), comb.url], { cwd: root, stdio: ["ignore", 1, 2] });
    t.after(() => child.kill("SIGKILL"));
    const exit = once(child, "exit");
    const path = "/api/v1/resources/queues/orders/depth?group=g";
    const pending = async () => (await comb.client.request<{ pending: number }>("GET", path)).pending;
    await until(async () => (await pending()) === 1);
    writeFileSync(release, "");
    // The program only stops its worker, so the thread must not keep it alive.
    assert.deepEqual([await exit, await pending()], [[0, null], 0]);
  });
}

test("a worker that may not start a thread fails at its start", async (t) => {
  const { comb } = await shop(t);
  const flags = [...process.allowedNodeEnvironmentFlags];
  const permission = flags.includes("--permission") ? "--permission" : "--experimental-permission";
  const allowed = ["--allow-fs-read=*", ...flags.filter((flag) => flag === "--allow-net")];
  const child = spawn(process.execPath, [permission, ...allowed, bundle(t, "cjs"), comb.url]);
  const [output, exit] = await Promise.all([text(child.stderr), once(child, "exit")]);
  assert.deepEqual(exit, [1, null]);
  assert.match(output, /ConfigurationError: the thread that renews leases has failed/);
});
