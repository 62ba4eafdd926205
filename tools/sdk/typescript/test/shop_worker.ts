/** Runs the chained effects of the shop in ../../tests/test_restores.py. The argument is its settings. */

import { once } from "node:events";
import type { IncomingMessage } from "node:http";
import { request } from "node:http";
import { text as readText } from "node:stream/consumers";
import type { Call, Message } from "comb-worker";
import { NoEffect, Worker } from "comb-worker";

interface Stage {
  queue: string;
  group: string;
  grace: number;
  ordered: boolean;
  cancels: boolean;
  /** The queues that the `confirmed` step pushes to, each with a delay in seconds or none. */
  pushes: [string, number | null][];
}

interface Settings {
  provider: string;
  timeout: number;
  lease: number;
  backoff: number;
  effects: Stage[];
}

const settings = JSON.parse(process.argv[2]!) as Settings;
const worker = new Worker();

/** Returns null for 404. The provider ignores a request that arrives after its deadline. */
async function post(path: string, call: Call<Message | undefined>): Promise<string | null> {
  const query = `worker=${process.pid}&deadline=${Date.now() / 1000 + call.remainingSeconds}`;
  // Not `fetch`, whose first use can take longer than the timeout on a busy machine.
  const sent = request(`${settings.provider}/${path}?${query}`, { method: "POST", signal: call.signal }).end();
  const [response] = (await once(
    sent.on("error", () => {}),
    "response",
  )) as [IncomingMessage];
  const text = await readText(response);
  if (response.statusCode === 402) throw new NoEffect("declined", { permanent: true });
  if (response.statusCode === 404) return null;
  if (response.statusCode !== 200) throw new Error(text);
  return text;
}

for (const { queue, group, grace, ordered, cancels, pushes } of settings.effects) {
  const confirmed = async ({ data, partition }: Message<string>, id: string, call: Call): Promise<void> => {
    await post(`paid/${group}.${data}/${id}`, call);
    for (const [next, delay] of pushes)
      await worker.client.push(next, data, { partition, transactionId: data, delaySeconds: delay ?? undefined });
  };
  const cancel = async ({ data }: Message<string>, _: string, call: Call): Promise<void> => {
    await post(`cancel/${group}.${data}/failed`, call);
  };
  worker.effect<string>(queue, {
    group,
    ordered,
    timeoutSeconds: settings.timeout,
    graceSeconds: grace,
    leaseSeconds: settings.lease,
    backoffSeconds: settings.backoff,
    contract: { terminal: { afterAttempts: 100 } },
    updateContract: true,
    start: "all",
    pauseAfter: 0,
    handler: async (order, key, call) => (await post(`charge/${group}.${order}/${key}`, call))!,
    lookup: async (key, call: Call<Message | undefined>) => (await post(`find/${key}`, call))?.split(",") ?? null,
    confirmed: pushes.length ? confirmed : undefined,
    failed: cancels ? cancel : undefined,
  });
}

console.log(`STARTED ${process.pid}`);
await worker.run();
