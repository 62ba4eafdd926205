/** Encodes the data of a message, and reports the parts of a push that would not arrive as they were written. */

import { ConfigurationError } from "./errors.js";
import { stringify } from "./json.js";
import { show } from "./log.js";

export type Warn = (text: string) => void;

const YEAR_MS = 365 * 24 * 3600 * 1000;

/** Rejects data of which nothing would be left. A program may work although a part is lost, so that is a warning. */
export function encodeData(queue: string, data: unknown, warn: Warn): string {
  const lost = new Map<string, boolean>();
  const text = stringify(data, (type, isCertain) => lost.set(type, isCertain));
  for (const [type, isCertain] of lost) {
    const cause = `JSON cannot represent the ${type} in the data for ${show(queue)}`;
    const remedy = "convert it to a string or a plain object first";
    if (isCertain && (text === "{}" || text === "null")) throw new ConfigurationError(`${cause}; ${remedy}`);
    warn(`${cause}, so its contents are lost; ${remedy}`);
  }
  return text;
}

/** A time in the past is due at once, which would hide a timestamp in the wrong unit. */
export function warnOfUnit(at: Date | undefined, warn: Warn): void {
  if (at && at.getTime() > 0 && at.getTime() < YEAR_MS)
    warn("at is in 1970, so the message is due at once; pass milliseconds to new Date, and not seconds");
}
