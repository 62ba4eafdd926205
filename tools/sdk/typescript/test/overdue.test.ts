/** Handlers that ignore their signal. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { type Call, WindowLost, Worker } from "comb-worker";
import { deferred, shop, until } from "./support.js";

for (const succeeds of [true, false]) {
  test(`no worker repeats a handler that runs past its window and then ${succeeds ? "succeeds" : "fails"}`, async (t) => {
    const { worker, operation, reaches, log } = await shop(t);
    const response = deferred<string>();
    let calls = 0;
    const effect = {
      group: "g",
      timeoutSeconds: 0.5,
      graceSeconds: 1.5,
      handler: () => (++calls > 1 ? "second" : response.promise),
    };
    const shutdown = new AbortController();
    t.after(() => shutdown.abort());
    const runs = [worker.effect("orders", effect).run({ signal: shutdown.signal })];
    await until(() => calls);
    runs.push(
      new Worker(worker.client).effect("orders", { ...effect, lookup: () => null }).run({ signal: shutdown.signal }),
    );
    await until(() => log().includes("still running after its timeout"));
    const { openedAt } = (await operation())!.attempt!;
    await until(() => Date.now() > Date.parse(openedAt) + 4000);
    assert.equal((await operation())?.state, "attempt_open");
    const endedAt = Date.now();
    assert.equal(calls, 1);
    response.resolve(succeeds ? "first" : Promise.reject(new Error("reset")));
    await reaches("acknowledged");
    assert.equal((await operation())?.evidence?.resultId, succeeds ? "first" : "second");
    assert.ok(succeeds || Date.now() >= endedAt + 1500, "the second call waits for the grace");
    shutdown.abort();
    await Promise.all(runs);
  });
}

test("the worker fails if it cannot renew the lease of an overdue effect", async (t) => {
  const { comb, worker } = await shop(t);
  const handler = () => comb.kill().then(() => deferred<string>().promise);
  await assert.rejects(
    worker
      .effect("orders", { group: "g", timeoutSeconds: 0.5, graceSeconds: 0, leaseSeconds: 2, handler })
      .run({ processSignals: false }),
    WindowLost,
  );
});

test("a shutdown that times out aborts the call, and a later result is logged", async (t) => {
  const { worker, log } = await shop(t, { shutdownTimeoutSeconds: 0 });
  const [started, response] = [deferred<Call>(), deferred<string>()];
  const listeners = process.listenerCount("SIGTERM");
  worker.effect("orders", {
    group: "g",
    handler(_order, _key, call) {
      started.resolve(call);
      worker.stop();
      return response.promise;
    },
  });
  await assert.rejects(worker.run(), /shutdown timed out/);
  assert.ok((await started.promise).signal.aborted);
  assert.equal(process.listenerCount("SIGTERM"), listeners);
  response.resolve("ch_late");
  await until(() => log().includes("'ch_late' may be unrecorded"));
});

test("a test does not hang with its handler", async (t) => {
  const { comb, worker } = await shop(t);
  worker.consume("orders", { handler: () => deferred().promise });
  await assert.rejects(comb.runUntilIdle(worker, { timeoutSeconds: 0.5 }), /not idle after 0.5 s/);
});
