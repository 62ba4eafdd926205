/** A daemon for one test. */

/// <reference lib="esnext.disposable" preserve="true" />

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import * as is from "../checks.js";
import { Client } from "../client.js";
import { ConfigurationError, Unavailable } from "../errors.js";
import { show, textOf } from "../log.js";
import { type MessageHeaders, type Operation, query } from "../messages.js";
import { now, sleep } from "../time.js";
import { Transport } from "../transport.js";
import { type Worker } from "../worker.js";
import { type IdleOptions, listOperations, runUntilIdle } from "./idle.js";

const START_SECONDS = 60;
const INHERITED_SETTINGS = /^(COMB_|QUEEN_|JWT_|(PORT|NOTIFY_SOCKET)$)/;
// Variables instead of flags, so that the caller's flags take precedence.
const SMALL_FILES = {
  COMB_LOG_SEGMENT_BYTES: "4MiB",
  COMB_LOG_CURSOR_FILE_BYTES: "1MiB",
  COMB_LOG_CHECKPOINT_CURSOR_BYTES: "1MiB",
  COMB_LOG_GROUP_BYTES: "256KiB",
};

export interface DaemonOptions {
  /** Default: COMBD, or `combd` on the PATH. */
  program?: string;
  flags?: readonly string[];
}

export interface StoredDeadLetter {
  transactionId: string;
  data: unknown;
  headers?: MessageHeaders;
  errorMessage: string;
  [field: string]: unknown;
}

function keepAddressInLog(flag: string, index: number, flags: readonly string[]): string {
  return flag.startsWith("--log-filter=") || flags[index - 1] === "--log-filter" ? `${flag},comb::daemon=info` : flag;
}

/** A real `combd` with small files in a temporary directory, on a free loopback port. */
export class Daemon {
  static readonly #open = new Set<Daemon>();
  static {
    process.on("exit", () => this.#open.forEach((daemon) => daemon.#discard()));
  }

  readonly #directory = mkdtempSync(join(tmpdir(), "comb-test-"));
  #process: ChildProcess | undefined;
  #port: string | undefined;
  #client: Client | undefined;

  private constructor(private readonly options: DaemonOptions) {
    Daemon.#open.add(this);
  }

  /** Returns when the daemon is ready. End it with `close` or `await using`. */
  static async start(options: DaemonOptions = {}): Promise<Daemon> {
    is.checkOptions(options, { program: is.name, flags: is.rule("an array of strings", Array.isArray) });
    const daemon = new Daemon(options);
    try {
      await daemon.restart();
      return daemon;
    } catch (error) {
      await daemon.close();
      throw error;
    }
  }

  get url(): string {
    return `http://127.0.0.1:${this.#port}`;
  }

  get client(): Client {
    return (this.#client ??= new Client(this.url));
  }

  /** Until `close`, clients that were created without a URL use this daemon, including those that already exist. */
  useAsDefault(): this {
    Transport.defaultRedirect = this.client.transport.deployment;
    return this;
  }

  /** Sends SIGKILL, and keeps the data. */
  async kill(): Promise<void> {
    this.#process?.ref();
    if (this.#process?.kill("SIGKILL")) await once(this.#process, "exit");
  }

  /** Kills the daemon if it is running, and starts it with the same data and port. */
  async restart(): Promise<void> {
    await this.kill();
    const child = (this.#process = await this.#spawn());
    const deadline = now() + START_SECONDS;
    while (child.exitCode === null && !child.signalCode && now() < deadline) {
      // The daemon picks the port, so that concurrent tests cannot get the same one.
      this.#port ??= /^(?=.*\blistening\b).*?127\.0\.0\.1:(\d+)\D/m.exec(this.log())?.[1];
      const health = this.#port && this.client.transport.request("GET", "/health", null, { retryFor: 0 });
      if (health && (await health.catch(() => false))) return;
      await sleep(0.005);
    }
    throw new Unavailable(`combd did not become ready on 127.0.0.1. Its log ends with:\n${this.log().slice(-2000)}`);
  }

  async #spawn(): Promise<ChildProcess> {
    const { program = process.env.COMBD || "combd", flags = [] } = this.options;
    const inherited = Object.entries(process.env).filter(([name]) => !INHERITED_SETTINGS.test(name));
    const env = { ...Object.fromEntries(inherited), ...SMALL_FILES, COMB_PORT: this.#port ?? "0" };
    const log = openSync(join(this.#directory, "log"), "a");
    try {
      const child = spawn(program, [`--data=${join(this.#directory, "data")}`, ...flags.map(keepAddressInLog)], {
        env,
        stdio: ["ignore", log, log],
      });
      await once(child, "spawn");
      child.unref();
      return child;
    } catch (error) {
      throw new ConfigurationError(
        `cannot run ${show(program)}: ${textOf(error)}; install Comb, or set COMBD to combd's path`,
      );
    } finally {
      closeSync(log);
    }
  }

  /** Kills the daemon and deletes its data. The exit of this process does so too. */
  async close(): Promise<void> {
    await this.kill();
    this.#discard();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #discard(): void {
    this.#process?.kill("SIGKILL");
    this.#client?.close();
    if (Transport.defaultRedirect === this.#client?.transport.deployment) Transport.defaultRedirect = undefined;
    rmSync(this.#directory, { recursive: true, force: true, maxRetries: 3 });
    Daemon.#open.delete(this);
  }

  /** The daemon's output so far. */
  log(): string {
    return readFileSync(join(this.#directory, "log"), "utf8");
  }

  /** The records of the queue's operations, open and settled. */
  async operations(queue: string): Promise<Operation[]> {
    const open = await listOperations(this.client, { queue, settled: "false" });
    const settled = await listOperations(this.client, { queue, settled: "true" });
    return [...new Map([...open, ...settled].map((each) => [each.id, each])).values()];
  }

  async deadLetters(queue: string): Promise<StoredDeadLetter[]> {
    for (const letters: StoredDeadLetter[] = []; ;) {
      const path = `/api/v1/dlq?${query({ queue, offset: letters.length })}`;
      const { messages } = await this.client.request<{ messages: StoredDeadLetter[] }>("GET", path);
      if (!messages.length) return letters;
      letters.push(...messages);
    }
  }

  /**
   * Runs the worker against this daemon, whatever its URL, until only work for an operator or a relay is left.
   *
   * Retries have no backoff, and effects have no grace and never pause.
   */
  runUntilIdle(worker: Worker, options: IdleOptions = {}): Promise<void> {
    return runUntilIdle(this.client.transport.deployment, worker, options);
  }
}
