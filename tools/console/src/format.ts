// Numbers and names as text. An unknown value is a dash, never 0.
import type { GroupStatus } from "./api/types";

type Maybe = number | null | undefined;

export const DASH = "–";
const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const count = (value: Maybe) => (value == null ? DASH : whole.format(value));
export const compact = (value: Maybe) => (value == null ? DASH : short.format(value));
export const plural = (value: number, noun: string) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

export function bytes(value: Maybe): string {
  if (value == null) return DASH;
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${Number((value / 1024 ** power).toFixed(1))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(seconds: Maybe): string {
  if (seconds == null) return DASH;
  const [minutes, hours] = [Math.floor(seconds / 60), Math.floor(seconds / 3600)];
  if (minutes < 1) return `${Math.floor(seconds)} s`;
  if (hours < 1) return `${minutes} min`;
  return hours < 24 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

export function milliseconds(value: Maybe): string {
  if (value == null) return DASH;
  if (value >= 600_000) return duration(value / 1000);
  return value < 999.5 ? `${compact(value)} ms` : `${compact(value / 1000)} s`;
}

/** "effect_confirmed" becomes "Effect confirmed". */
export const words = (code: string) => code.charAt(0).toUpperCase() + code.slice(1).replaceAll("_", " ");

/** Capitalizes a message of the daemon, unless it starts with the name of a setting or a file, and ends it. */
export const sentence = (text: string) => text.replace(/^[a-z]+(?= )/, words).replace(/\.?$/, ".");

/** Empty if there are no limits. */
export const limitsText = ({ ratePerSecond, concurrency }: GroupStatus["limits"]) =>
  [
    ratePerSecond && `${plural(ratePerSecond, "message")} per second`,
    concurrency && `${plural(concurrency, "partition")} at once`,
  ]
    .filter(Boolean)
    .join(" and ");

/** Escapes control characters, including those that reverse the direction of text, so that one name cannot pose as another. */
export const visible = (text: string) =>
  text.replace(
    /(?![\n\t])[\p{Cc}\p{Bidi_Control}\u200b\ufeff]/gu,
    (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );

export const groupName = (name: string) => (name === "__QUEUE_MODE__" ? "(queue mode)" : name);

/** Converts a timestamp to the value of a datetime-local input. */
export function toLocalInput(timestamp = ""): string {
  const time = new Date(timestamp);
  return isNaN(+time) ? "" : new Date(+time - time.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);
}
