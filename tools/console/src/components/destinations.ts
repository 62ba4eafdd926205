// For each problem code, the page that has what the problem counts, and its remedy.
import type { Problem } from "../api/types";
import { links } from "../router";

export interface Destination {
  label: string;
  href: string;
}

type Rule = (problem: Problem, seesNode: boolean) => Destination | undefined;

/** The remedy is outside the console, so the problem links only to its runbook. */
const runbookOnly: Rule = () => undefined;

const cluster: Rule = (_, seesNode) => (seesNode ? { label: "Inspect cluster", href: "/cluster" } : undefined);
const member: Rule = (problem, seesNode) => (problem.member ? cluster(problem, seesNode) : undefined);

/** The storage page describes only the node that serves it, whereas the cluster page has every member. */
const storage: Rule = (problem, seesNode) =>
  member(problem, seesNode) ?? (seesNode ? { label: "Inspect storage", href: "/storage" } : undefined);

const queue: Rule = ({ queue }) => (queue ? { label: "Inspect queue", href: links.queue(queue) } : undefined);
const options: Rule = ({ queue }) =>
  queue ? { label: "Inspect options", href: links.queue(queue, { tab: "options" }) } : undefined;
const group: Rule = (problem, seesNode) =>
  problem.queue && problem.group
    ? { label: "Inspect group", href: links.group(problem.queue, problem.group) }
    : queue(problem, seesNode);

const operations =
  (label: string, view?: string): Rule =>
  ({ queue, group }) => ({ label, href: links.operations({ view, queue, group }) });

const schedule: Rule = ({ queue, subject }) => ({
  label: subject ? "Inspect schedule" : "Inspect schedules",
  href: links.schedules({ queue, schedule: subject && `${queue}/${subject}` }),
});
const timers: Rule = ({ queue }) => ({ label: "Inspect timers", href: links.timers(queue) });
const ephemeral: Rule = ({ queue }) => ({ label: "Inspect ephemeral queues", href: links.ephemeral(queue) });
const policies: Rule = () => ({ label: "Inspect policies", href: "/policies" });

const TABLES: Partial<Record<string, Rule>> = {
  kv: () => ({ label: "Inspect keys", href: links.keys() }),
  streams: () => ({ label: "Inspect streams", href: "/streams" }),
  timers,
  ephemeral,
};
const table: Rule = (problem, seesNode) => TABLES[problem.subject ?? ""]?.(problem, seesNode);

/** Has every code of `src/storage/problems/codes.rs`, which a test checks. */
export const RULES: Partial<Record<string, Rule>> = {
  not_ready: member,
  storage_stalled: storage,
  shard_inactive: runbookOnly,
  shard_unconfirmed: runbookOnly,
  shard_unchecked: runbookOnly,
  shard_stray: runbookOnly,
  disk_full: storage,
  disk_low: storage,
  erasure_overdue: storage,
  compression_failing: storage,
  memory_full: storage,
  memory_low: storage,
  dedup_slow: storage,
  table_full: table,
  table_low: table,
  quota_reached: policies,
  quota_low: policies,
  timers_late: (problem, seesNode) => (problem.subject ? schedule : timers)(problem, seesNode),
  schedule_blocked: schedule,
  schedule_ambiguous: schedule,
  schedule_paused: schedule,
  messages_skipped: schedule,
  corrupt: storage,
  power_cut: runbookOnly,
  partition_table_degraded: storage,
  partition_table_lost: storage,
  partition_table_failing: storage,
  unreadable_message: (problem, seesNode) => group(problem, seesNode) ?? storage(problem, seesNode),
  archive_failing: storage,
  remote_unavailable: storage,
  archive_incomplete: storage,
  archive_damaged: storage,
  tiering_failing: storage,
  archive_held: storage,
  archive_conflict: storage,
  archive_behind: storage,
  encryption_key_missing: runbookOnly,
  token_keys_unavailable: runbookOnly,
  token_keys_stale: runbookOnly,
  certificate_expired: runbookOnly,
  certificate_expiring: runbookOnly,
  reload_failed: runbookOnly,
  audit_log_failing: runbookOnly,
  no_leader: cluster,
  diverged: cluster,
  too_few_voters: cluster,
  unreachable: cluster,
  learner: cluster,
  lagging: cluster,
  weaker_settings: cluster,
  different_settings: cluster,
  double_effect: operations("Review", "double"),
  operations_overdue: operations("Resolve", "overdue"),
  work_held: operations("Review held work", "held"),
  operations_indeterminate: operations("Reconcile"),
  partition_stuck: group,
  consumer_behind: group,
  backlog_full: (problem, seesNode) => (problem.subject === "ephemeral" ? ephemeral : queue)(problem, seesNode),
  expired_unread: group,
  dead_letters: ({ queue, group }) => ({
    label: "Review errors",
    href: links.deadLetters({ queue, consumerGroup: group }),
  }),
  no_retention: options,
  group_paused: group,
  controls_unused: queue,
  single_partition: options,
  no_consumer: queue,
};

/** The page on which to continue, if there is one that the user may open. */
export const destination: Rule = (problem, seesNode) => RULES[problem.code]?.(problem, seesNode);

/** The problems that the storage page repeats. */
export const concernsStorage = ({ code }: Problem) => RULES[code] === storage || RULES[code] === table;
