// Pushes an order, charges it once and marks it as paid. Start combd first, or set COMB_URL.

import { randomUUID } from "node:crypto";
import { Worker } from "comb-worker";

/** Stands in for a payment provider, which stores each charge with its key. @type {Map<string, string>} */
const charges = new Map();
const orderId = `order-${randomUUID()}`;
const worker = new Worker();

worker.effect("quickstart-orders", {
  group: "billing",
  start: "all",
  timeoutSeconds: 10,
  graceSeconds: 120,
  handler(order, key, call) {
    // With a real provider: await fetch(url, { method: "POST", body, signal: call.signal })
    console.log(`charging ${JSON.stringify(order)} for ${call.headers.tenant}, attempt ${call.attempt}`);
    const chargeId = `ch_${randomUUID()}`;
    charges.set(key, chargeId);
    return chargeId;
  },
  lookup: (key) => charges.get(key) ?? null,
  confirmed(message, chargeId) {
    console.log(`${message.transactionId} is paid by ${chargeId}`);
    if (message.transactionId === orderId) worker.stop();
  },
});

await worker.client.push("quickstart-orders", { total: 1999 }, { transactionId: orderId, headers: { tenant: "shop" } });
await worker.run();
