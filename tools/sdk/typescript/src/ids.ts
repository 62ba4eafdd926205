/** Default transaction ids. */

import { randomUUID } from "node:crypto";

let [prefix, prefixTime] = ["", NaN];

/** A UUIDv7, which the daemon deduplicates most cheaply. A UUIDv4 supplies the variant and the random bits. */
export function uuid7(): string {
  const time = Math.floor(Date.now());
  if (time !== prefixTime) {
    const digits = time.toString(16).padStart(12, "0");
    [prefix, prefixTime] = [`${digits.slice(0, 8)}-${digits.slice(8)}-7`, time];
  }
  return prefix + randomUUID().slice(15);
}
