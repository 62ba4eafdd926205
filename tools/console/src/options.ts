// The queue options that forms can edit, and their conversion to and from form values.
import type { Values } from "./components/forms";

export type OptionValues = Record<string, unknown>;

/** How a value is entered. A list holds the choices. */
export type Kind = "text" | "number" | "seconds" | "milliseconds" | "bytes" | string[];

export interface Option {
  hint: string;
  kind?: Kind;
  /** The fields of an option that is an object. */
  fields?: Record<string, { kind: Kind; hint: string }>;
}

const FLAG = ["true", "false"];

export const OPTION_SECTIONS: Record<string, Record<string, Option>> = {
  Delivery: {
    leaseTime: { kind: "seconds", hint: "Time that a consumer has to acknowledge" },
    dedupWindowSeconds: { kind: "seconds", hint: "How long a transaction id counts as a duplicate" },
    delayedProcessing: { kind: "seconds", hint: "Time before a message can be delivered" },
    windowBuffer: { kind: "seconds", hint: "Time without a push before delivery" },
    windowBufferMax: { kind: "seconds", hint: "Maximum wait under windowBuffer; by default twice that" },
    autoPartitions: {
      kind: "number",
      hint: 'Spreads messages without a partition, and drops their order: a count, or "each" for one per message',
    },
  },
  Failures: {
    retryLimit: { kind: "number", hint: 'Redeliveries before a failure is dead-lettered, or "unlimited"' },
    retryDelay: { kind: "milliseconds", hint: "Constant delay after a failure, if enforced" },
    retryDelayEnforced: { kind: FLAG, hint: "Changing retryDelay turns it on" },
    retryBackoff: {
      hint: "Delay after a failure",
      fields: {
        initialMs: { kind: "milliseconds", hint: "Delay after the first failure; false for no backoff" },
        maxMs: { kind: "milliseconds", hint: "Maximum delay" },
        multiplier: { kind: "number", hint: "Growth of the delay with each failure" },
        jitter: { kind: "number", hint: "Random reduction of each delay, from 0 to 1" },
      },
    },
    deadLetterQueue: { kind: FLAG, hint: "Keep exhausted messages as dead letters" },
    dlqAfterMaxRetries: { kind: FLAG, hint: "The same; messages are dropped if both are false" },
    maxDeliveries: { kind: "number", hint: "Expired leases before a dead letter; 20 if empty, 0 is unlimited" },
  },
  Storage: {
    maxBacklog: {
      hint: "Rejects pushes above this backlog",
      fields: {
        messages: { kind: "number", hint: "Maximum unacknowledged messages" },
        bytes: { kind: "bytes", hint: "Maximum unacknowledged bytes" },
      },
    },
    encryptionEnabled: { kind: FLAG, hint: "Encrypts new payloads; the daemon needs a key" },
    retentionEnabled: { kind: FLAG, hint: "Enables the two retention periods" },
    retentionSeconds: { kind: "seconds", hint: "Maximum age of any message; 0 is unlimited" },
    completedRetentionSeconds: { kind: "seconds", hint: "Maximum age of an acknowledged message" },
    completedRetentionBytes: { kind: "bytes", hint: "Size above which the oldest acknowledged messages are removed" },
    maxWaitTimeSeconds: { kind: "seconds", hint: "Maximum age, regardless of retentionEnabled" },
    partitionIdleSeconds: { kind: "seconds", hint: "Time until an empty partition is removed; 0 is never" },
  },
  Labels: {
    namespace: { kind: "text", hint: "Label for pops by namespace" },
    task: { kind: "text", hint: "Label for pops by task" },
  },
};

/** The daemon reports other options too, which are shown read-only. */
export const OPTIONS = Object.fromEntries(Object.values(OPTION_SECTIONS).flatMap((all) => Object.entries(all)));

const UNITS: Record<string, Record<string, number>> = {
  seconds: { d: 86_400, h: 3600, m: 60, s: 1 },
  milliseconds: { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 },
  bytes: { TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10 },
};

/** A value as the daemon accepts it, in the largest unit that keeps it exact. */
export function inputText(value: unknown, kind?: Kind): string {
  if (value == null) return "";
  if (typeof value === "string") return value;
  for (const [unit, size] of Object.entries(UNITS[String(kind)] ?? {}))
    if (typeof value === "number" && value > 0 && value % size === 0) return `${value / size}${unit}`;
  return JSON.stringify(value);
}

/** Null for an empty field. Anything but a number or a boolean stays text, which the daemon validates. */
export function inputValue(text = "", kind?: Kind): unknown {
  const trimmed = text.trim();
  if (!trimmed) return null;
  if (kind === "text") return text;
  if (FLAG.includes(trimmed)) return trimmed === "true";
  return /^-?\d*\.?\d+$/.test(trimmed) ? Number(trimmed) : trimmed;
}

/** Like `inputValue`, for a field that has no units. `label` names it in the error. */
export function inputNumber(label: string, text = "", { whole = true } = {}): number | null {
  const value = inputValue(text);
  if (value === null || (typeof value === "number" && (!whole || Number.isSafeInteger(value)))) return value;
  throw new Error(`${label} must be ${whole ? "a whole number, such as 10" : "a number, such as 10 or 0.5"}.`);
}

/** The form fields of an option, with their initial text. */
export function inputs(name: string, value: unknown) {
  const { kind, hint, fields } = OPTIONS[name] ?? {};
  if (!fields) return [{ name, key: name, kind, hint, text: inputText(value, kind) }];
  return Object.entries(fields).map(([key, field], index) => ({
    ...field,
    key,
    name: `${name}.${key}`,
    text: value === false && index === 0 ? "false" : inputText((value as OptionValues | null)?.[key], field.kind),
  }));
}

export function optionText(name: string, value: unknown): string {
  if (!OPTIONS[name]?.fields || !value) return inputText(value, OPTIONS[name]?.kind);
  return inputs(name, value)
    .flatMap(({ key, text }) => (text ? `${key} ${text}` : []))
    .join(", ");
}

/** The options that the user changed; null if cleared. A locked field is not submitted, so it counts as unchanged. */
export function changedOptions(before: OptionValues, values: Values): OptionValues {
  const changes: OptionValues = {};
  for (const [name, { kind, fields }] of Object.entries(OPTIONS)) {
    const all = inputs(name, before[name]);
    if (all.every((input) => (values[input.name] ?? input.text) === input.text)) continue;
    const members = all
      .map((input) => [input.key, inputValue(values[input.name], input.kind)] as const)
      .filter(([, value]) => value !== null);
    if (members[0]?.[1] === false) changes[name] = false;
    else changes[name] = fields && members.length ? Object.fromEntries(members) : inputValue(values[name], kind);
  }
  return changes;
}

export const QUOTAS: { key: string; title: string; kind: Kind }[] = [
  { key: "storedBytes", title: "Stored bytes", kind: "bytes" },
  { key: "partitions", title: "Partitions", kind: "number" },
  { key: "queues", title: "Queues", kind: "number" },
  { key: "contracts", title: "Contracts", kind: "number" },
  { key: "kvBytes", title: "Key-value memory", kind: "bytes" },
  { key: "timerBytes", title: "Timer memory", kind: "bytes" },
];
