// A real combd on a private directory and a free loopback port.
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

const BIN = process.env.COMB_BIN ?? join(import.meta.dirname, "../../../target/debug");

/** @param {string[]} args */
const combctl = (args) => execFileSync(join(BIN, "combctl"), args, { encoding: "utf8", env: {} }).trim();

export async function startDaemon({ authenticated = true, settings = /** @type {string[]} */ ([]) } = {}) {
  const home = mkdtempSync(join(tmpdir(), "comb-console-"));
  const secret = join(home, "secret");
  writeFileSync(secret, randomBytes(32).toString("hex"), { mode: 0o600 });
  const flags = ["--data", join(home, "data"), "--port", "0", ...(authenticated ? ["--auth-secret-file", secret] : [])];
  const child = spawn(join(BIN, "combd"), [...flags, ...settings], { env: {} });
  const exited = once(child, "exit");
  process.on("exit", () => child.kill("SIGKILL"));
  let log = "";
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (text) => (log += String(text)));

  let url = "";
  for (let tries = 0; !url || !(await fetch(`${url}/health`)).ok; tries++) {
    assert(child.exitCode === null && tries < 1200, `combd did not start:\n${log}`);
    await setTimeout(50);
    const address = /127\.0\.0\.1:[1-9]\d*/.exec(log);
    if (address) url = `http://${address[0]}`;
  }

  /** @param {string[]} claims */
  const token = (...claims) => combctl(["token", "--secret-file", secret, "--subject", "alice", ...claims]);
  const admin = token("--role", "admin", "--reconcile");
  return {
    url,
    token,
    admin,
    demo: () => combctl(["demo", "--url", url, "--token", admin, "--seconds", "0"]),
    /**
     * Sends a GET, or a POST if there is a body, and returns the response's text.
     * @param {string} path
     * @param {object} [body]
     */
    async call(path, body) {
      const response = await fetch(new URL(path, `${url}/api/v1/`), {
        method: body ? "POST" : "GET",
        headers: { authorization: `Bearer ${admin}` },
        body: JSON.stringify(body),
      });
      const text = await response.text();
      assert(response.ok, `${path}: ${text}`);
      return text;
    },
    async stop() {
      child.kill("SIGKILL");
      await exited;
      rmSync(home, { recursive: true, force: true });
    },
  };
}

/** Three nodes on free loopback ports. */
export async function startTrial() {
  const home = mkdtempSync(join(tmpdir(), "comb-console-"));
  const flags = ["cluster", "trial", home, "--port", "0", "--json"];
  const child = spawn(join(BIN, "combctl"), flags, { env: {}, stdio: ["ignore", "pipe", "inherit"] });
  const exited = once(child, "exit");
  process.on("exit", () => child.kill());
  let line = "";
  for await (line of createInterface(child.stdout)) break;
  assert(line, "the trial did not start");
  const report = /** @type {unknown} */ (JSON.parse(line));
  return {
    .../** @type {{nodes: {url: string, address: string, role: string, process: number}[]}} */ (report),
    stop: async () => {
      child.kill();
      await exited;
      rmSync(home, { recursive: true, force: true });
    },
  };
}
