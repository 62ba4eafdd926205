// A real combd on a private directory and a free loopback port.
import assert from "node:assert/strict";
import { execFileSync, spawn, spawnSync } from "node:child_process";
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

/**
 * Repeats a check until it returns a truthy value.
 * @template T
 * @param {string} what
 * @param {() => Promise<T>} check
 */
export async function eventually(what, check) {
  for (const deadline = Date.now() + 90_000; Date.now() < deadline; await setTimeout(100)) {
    const result = await check();
    if (result) return result;
  }
  throw new Error(`timed out waiting for ${what}`);
}

/** @typedef {Awaited<ReturnType<typeof startDaemon>>} Daemon */

/** Runs a command that becomes combd. `ready` gives its URL once it is healthy. */
function run([program = "", ...args] = /** @type {string[]} */ ([])) {
  const child = spawn(program, args, { env: {} });
  const exited = once(child, "exit");
  const kill = () => child.kill("SIGKILL");
  process.on("exit", kill);
  let log = "";
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (text) => (log += String(text)));
  const ready = async () => {
    let url = "";
    for (let tries = 0; !url || !(await fetch(`${url}/health`)).ok; tries++) {
      assert(child.exitCode === null && tries < 1200, `combd did not start:\n${log}`);
      await setTimeout(50);
      const address = /listening address=(127\.0\.0\.1:[1-9]\d*)/.exec(log);
      if (address) url = `http://${address[1]}`;
    }
    return url;
  };
  const end = async () => {
    kill();
    process.off("exit", kill);
    await exited;
  };
  return { child, ready, end };
}

/**
 * With `disk`, such as "24m", the data is on a file system of that size, which ends with the daemon. With `config`, that
 * file gives the data directory and the port. `directory` names an existing data directory.
 */
export async function startDaemon({
  authenticated = true,
  disk = "",
  config = "",
  directory = "",
  key = randomBytes(32).toString("hex"),
  settings = /** @type {string[]} */ ([]),
} = {}) {
  const home = mkdtempSync(join(tmpdir(), "comb-console-"));
  const secret = join(home, "secret");
  writeFileSync(secret, key, { mode: 0o600 });
  const data = directory || join(home, "data");
  const mount = `mkdir "$0" && mount -t tmpfs -o size=${disk} tmpfs "$0" && exec "$@"`;
  const start = (port = "0") =>
    run([
      ...(disk ? ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, data] : []),
      join(BIN, "combd"),
      ...(config ? ["--config", config] : ["--data", data, "--port", port]),
      ...(authenticated ? ["--auth-secret-file", secret] : []),
      ...settings,
    ]);
  let running = start();
  const url = await running.ready();

  /** @param {string[]} claims */
  const token = (...claims) =>
    combctl([
      "token",
      "--secret-file",
      secret,
      ...(claims.includes("--subject") ? [] : ["--subject", "alice"]),
      ...claims,
    ]);
  const admin = token("--role", "admin", "--reconcile");
  return {
    url,
    token,
    admin,
    demo: () => combctl(["demo", "--url", url, "--token", admin, "--seconds", "0"]),
    /**
     * Sends a GET, or by default a POST if there is a body, and returns the response's text. A string is sent as it is.
     * @param {string} path
     * @param {object | string} [body]
     */
    async call(path, body, method = body ? "POST" : "GET") {
      const response = await fetch(new URL(path, `${url}/api/v1/`), {
        method,
        headers: { authorization: `Bearer ${admin}` },
        body: typeof body === "string" ? body : JSON.stringify(body),
      });
      const text = await response.text();
      assert(response.ok, `${path}: status ${response.status}: ${text}`);
      return text;
    },
    async pop(queue = "", group = "", options = "autoAck=true&batch=100") {
      const text = await this.call(
        `pop/queue/${encodeURIComponent(queue)}?consumerGroup=${encodeURIComponent(group)}&subscriptionMode=all&${options}`,
      );
      const body = /** @type {unknown} */ (JSON.parse(text || '{"messages":[]}'));
      return /** @type {{messages: {data: unknown, transactionId: string, partitionId: string, leaseId: string}[]}} */ (
        body
      ).messages;
    },
    /** Pops one message, and acknowledges it with the fields of `outcome`. */
    async settle(queue = "", consumerGroup = "", outcome = {}) {
      const [message] = await this.pop(queue, consumerGroup, "batch=1");
      assert(message, `${consumerGroup} received no message from ${queue}`);
      const { transactionId, partitionId, leaseId } = message;
      assert.match(
        await this.call("ack", { consumerGroup, transactionId, partitionId, leaseId, ...outcome }),
        /"success":true/,
      );
    },
    /** Runs commands in a terminal on the daemon's host, confirms their prompt, and returns the output. */
    shell: (commands = "", expectedStatus = 0) => {
      const enter = disk ? `nsenter --target ${running.child.pid} --user --mount --preserve-credentials` : "";
      const env = { PATH: `${BIN}:${process.env.PATH}`, COMB_URL: url, COMB_TOKEN: admin, data, commands };
      // Discards an unused "y", for which script would wait two seconds.
      const line = `${enter} sh -ec "$commands"; status=$?; cat >/dev/null; exit $status`;
      const { status, stdout, error } = spawnSync("script", ["-qec", line, "/dev/null"], {
        env,
        input: "y\n",
        encoding: "utf8",
        timeout: 90_000,
      });
      assert.equal(status, expectedStatus, `${commands}\n${error?.message ?? ""}${stdout}`);
      return stdout;
    },
    freeze: () => running.child.kill("SIGSTOP"),
    thaw: () => running.child.kill("SIGCONT"),
    /** Ends the process, and keeps its data for `restart`. */
    kill: () => running.end(),
    async restart() {
      running = start(new URL(url).port);
      await running.ready();
    },
    async stop() {
      await running.end();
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
  const halt = async () => {
    child.kill();
    await exited;
  };
  return {
    home,
    halt,
    .../** @type {{nodes: {url: string, address: string, role: string, process: number}[]}} */ (report),
    stop: async () => {
      await halt();
      rmSync(home, { recursive: true, force: true });
    },
  };
}

/** The nodes of a trial, started again with authentication. They accept each other's tokens. */
export async function startCluster() {
  const trial = await startTrial();
  await trial.halt();
  const key = randomBytes(32).toString("hex");
  const nodes = await Promise.all(
    trial.nodes.map((_, index) => startDaemon({ key, config: join(trial.home, `node${index + 1}.toml`) })),
  );
  return { nodes, stop: () => Promise.all(nodes.map((node) => node.stop())).then(trial.stop) };
}
