// Inline values: names, times, states and links.
import type { ComponentChildren } from "preact";
import { contact } from "../api/contact";
import type { Resource } from "../api/resource";
import type { Counted } from "../api/types";
import { count, DASH, duration, groupName, visible, words } from "../format";
import { links } from "../router";

export type Tone = "good" | "warn" | "bad" | "info" | "plain";

const TONES: Record<string, Tone> = {
  complete: "good",
  completed: "good",
  acknowledged: "good",
  effect_confirmed: "good",
  confirmed: "good",
  reconciled_happened: "good",
  compensated: "good",
  processing: "info",
  in_progress: "info",
  attempt_open: "info",
  attempted: "info",
  reserved: "info",
  indeterminate: "warn",
  effect_indeterminate: "warn",
  parked: "warn",
  uncertain: "warn",
  dead_letter: "bad",
  dead_letter_removed: "bad",
  dead_lettered: "bad",
  failed: "bad",
  terminal_failure: "bad",
  terminated: "bad",
  conflicting: "bad",
  double_effect: "bad",
  contrary_result: "bad",
};

export const toneOf = (state: string) => TONES[state] ?? "plain";

/** Lets a name wrap after its dots, underscores and slashes rather than within a word. */
const breakable = (text: string) =>
  text.split(/(?<=\p{L}[._/])(?=\p{L})/u).flatMap((part, index) => (index ? [<wbr />, part] : part));

/** Text that a client chose. */
export const Text = ({ value }: { value?: string | null }) => <bdi>{value ? breakable(visible(value)) : DASH}</bdi>;
/** Text of any length in a list, cut after a few lines. */
export const Excerpt = ({ value }: { value?: string | null }) => (
  <span class="clamp" title={visible(value ?? "")}>
    <Text value={value} />
  </span>
);
export const Code = ({ value }: { value?: string | null }) => (
  <code>
    <Text value={value} />
  </code>
);
export const Badge = ({ tone = "plain", children }: { tone?: Tone; children: ComponentChildren }) => (
  <span class={`badge ${tone}`}>{children}</span>
);
export const State = ({ value }: { value: string }) => <Badge tone={toneOf(value)}>{words(value)}</Badge>;
export const Link = ({ href, text }: { href: string; text?: string | null }) => (
  <a href={href} title={visible(text ?? "")}>
    <Text value={text} />
  </a>
);
export const QueueLink = ({ name }: { name: string }) =>
  name ? <Link href={links.queue(name)} text={name} /> : <>(deleted)</>;
export const GroupLink = ({ queue, name }: { queue: string; name: string }) =>
  name ? <Link href={links.group(queue, name)} text={groupName(name)} /> : <>(deleted)</>;
export const PartitionLink = ({ queue, name }: { queue: string; name: string }) =>
  queue && name ? <Link href={links.queue(queue, { partition: name })} text={name} /> : <Text value={name} />;
export const CountLink = ({ value, href }: { value: number; href: string }) =>
  value ? <a href={href}>{count(value)}</a> : <>0</>;

const TIME_FORMAT: Intl.DateTimeFormatOptions = {
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
  timeZoneName: "short",
};
const thisYear = new Intl.DateTimeFormat("en", TIME_FORMAT);
const otherYear = new Intl.DateTimeFormat("en", { ...TIME_FORMAT, year: "numeric" });

/** A time in the viewer's zone. UTC is in the tooltip, and also in the text with `utc`. */
export function Time({ value, utc }: { value?: string | null; utc?: boolean }) {
  if (!value) return <>{DASH}</>;
  const time = new Date(value);
  return (
    <time dateTime={value} title={value}>
      {(time.getFullYear() === contact.time.getFullYear() ? thisYear : otherYear).format(time)}
      {utc && <small>{value}</small>}
    </time>
  );
}

/** Says how current a resource is. */
export const AsOf = ({ of: { isOld, loadedAt } }: { of: Resource<unknown> }) =>
  isOld ? (
    <>
      as of <Time value={loadedAt?.toISOString()} />
    </>
  ) : (
    <>now</>
  );

/** Says how current the message counts are. The daemon may have counted some time before it responded. */
export function CountAge({ of }: { of: Resource<Counted> }) {
  const { data, loadedAt, isOld } = of;
  if (!data || !loadedAt) return null;
  const seconds = data.countAgeSeconds;
  if (seconds === null) return <>{isOld ? "not counted" : "counting messages…"}</>;
  if (!isOld && seconds >= 2) return <>counted {duration(seconds)} ago</>;
  return <AsOf of={{ isOld, loadedAt: new Date(+loadedAt - seconds * 1000) }} />;
}
