/** Default transaction ids. */

import { randomUUID } from "node:crypto";

/** A UUIDv7, which the daemon deduplicates most cheaply. A UUIDv4 supplies the variant and the random bits. */
export function uuid7(): string {
  const time = Math.floor(Date.now()).toString(16).padStart(12, "0");
  return `${time.slice(0, 8)}-${time.slice(8)}-7${randomUUID().slice(15)}`;
}
