// The parts of the daemon's responses that the console reads. Times are RFC 3339; null means not known.

export interface Identity {
  standalone: boolean;
  subject: string | null;
  roles: string[];
  queues: string[] | null;
  reconcile: boolean;
  owners?: string[];
}

export interface Health {
  phase: string;
  version: string;
  progress: { doneBytes: number; totalBytes: number };
}

export interface Problem {
  code: string;
  severity: "critical" | "warning" | "info";
  cause: string;
  remedy: string;
  runbook: string;
  member?: string;
  queue?: string;
  group?: string;
  partition?: string;
  subject?: string;
}

export interface ProblemList {
  problems: Problem[];
  omitted: number;
  queuesChecked: boolean;
}

export interface Counted {
  /** Age of the message counts; null while the first count is running. */
  countAgeSeconds: number | null;
}

export interface Listing<Row> extends Counted {
  rows: Row[];
  total: number;
}

export interface Queue {
  name: string;
  partitions: number;
  groups: number;
  deadLetters: number;
  indeterminate: number;
  overdue: number;
  stored: number | null;
  pending: number | null;
  processing: number | null;
  bytes: number | null;
  consumedBytes: number | null;
  needsRetention: boolean;
  lagSeconds: number | null;
}

export interface Group {
  queue: string;
  name: string;
  contract: boolean;
  conflating: boolean;
  deadLetters: number;
  lag: number | null;
  lagSeconds: number | null;
  partitionsBehind: number | null;
  status: GroupStatus | null;
}

export interface GroupStatus {
  paused: boolean;
  pausedUntil: string | null;
  pausedBy: string | null;
  pauseReason: string | null;
  limits: { ratePerSecond: number | null; concurrency: number | null };
  waitingWorkers: number;
  lastPopAt: string | null;
}

/** The state of the first unacknowledged message of a partition. */
export interface Diagnosis {
  reason: string;
  stuck: boolean;
  headOffset: number | null;
  attempts: number;
  expiredLeases: number;
  lastError: string | null;
  nextRetryAt: string | null;
  leaseExpiresAt: string | null;
  leaseHolder: { leaseId: string; subject: string | null; address: string | null } | null;
  operationId: string | null;
}

export interface Policy {
  name: string;
  queues: string[];
  priority: number;
  options: Record<string, unknown>;
  quotas: Record<string, number | null>;
  usage?: Record<string, number | null>;
  measuring: boolean;
  rejections?: number;
  /** It also covers queues outside the token's scope, so its usage and their patterns are hidden. */
  shared?: boolean;
}

/** The stored messages that a change of retention expires at once. */
export interface Expiring {
  messages: number;
  unread: number;
  complete: boolean;
}

export interface Disk {
  freeBytes: number;
  totalBytes: number;
  reserveBytes: number;
}

export interface Memory {
  /** 0 if there is no limit. */
  limitBytes: number;
  limitSource: string;
  accountedBytes: number;
  anonymousBytes: number;
  reservedBytes: number;
  parts: { name: string; bytes: number }[];
}

export interface Summary extends Counted {
  totals: Omit<Queue, "name" | "needsRetention">;
  queues: number;
  slowest: Group[];
  /** Null for a token that is limited to some queues. */
  node: {
    disk: Disk | null;
    memoryBytes: number;
    cpuPercent: number | null;
  } | null;
}

export interface Partition {
  name: string;
  stored: number;
  pending: number;
  processing: number;
  deadLetters: number;
  lagSeconds: number | null;
  newest: string | null;
}

export interface Cursor extends Diagnosis {
  partition: string;
  group: string;
  offset: number;
  lag: number;
  lagSeconds: number | null;
}

export interface QueueDetail extends Counted {
  queue: Queue;
  evidenceBytes: number;
  options: Record<string, unknown>;
  effectiveOptions: Record<string, { value: unknown; applies: boolean; note?: string }>;
  groups: Group[];
  partitions: Partition[];
  cursors: Cursor[];
  truncated: boolean;
}

export interface Point {
  time: number;
  pushed: number;
  completed: number;
  failed: number;
  deliveryMs: number | null;
  commits: number | null;
  commitMs: number | null;
}

export interface MessageGroup {
  name: string;
  consumed: boolean;
  state: string;
  caveats?: string[];
  /** The transaction id of the replay that the state refers to. */
  replayedAs?: string;
  deadLetterId?: string;
  delivery?: Diagnosis;
}

export interface Message {
  queue: string;
  partition: string;
  partitionId: string;
  transactionId: string | null;
  createdAt: string;
  status: string;
  /** Why the status is not certain. */
  caveats?: string[];
  replays?: Pick<
    Message,
    "queue" | "partition" | "partitionId" | "transactionId" | "offset" | "createdAt" | "status"
  >[];
  offset: number;
  producerSub: string | null;
  headers?: Record<string, string>;
  errorMessage?: string | null;
  consumerGroups?: MessageGroup[];
  operations?: { group: string; operationId: string; state: string }[];
  /** The payload's JSON text as stored, or null if it cannot be read. */
  source: string | null;
}

export interface DeadLetter extends Omit<Message, "status"> {
  id: string;
  consumerGroup: string;
  errorMessage: string;
  retryCount: number;
  failedAt: string;
  operationId?: string;
}

export interface ErrorGroup {
  queue: string;
  group: string;
  error: string;
  errorHash: string;
  count: number;
  lastFailedAt: string;
}

export interface Evidence {
  resultId?: string;
  source?: string;
  sourceAssumed?: boolean;
  recordedAt?: string;
  kind?: string;
}

export interface HistoryEvent {
  at: string;
  event: string;
  fence?: number;
  attemptId?: string;
  resultId?: string;
  source?: string;
  reference?: string;
  reason?: string;
  by?: string;
  subject?: string;
}

export interface Operation {
  id: string;
  key?: string;
  queue: string;
  group: string;
  state: string;
  verdict: string;
  revision: string;
  fence: number;
  attempts: number;
  held?: boolean;
  localCommitRequired?: boolean;
  localCommittedAt?: string;
  failureStepDue?: boolean;
  providerKey: string;
  contractVersion: number;
  requiredEffect?: string;
  reconciler?: string;
  reason?: string;
  receivedAt?: string;
  retentionExpiresAt?: string;
  conflictsWith?: string;
  schemaVersion?: string;
  inLane: boolean;
  attempt?: { id: string; callBefore?: string };
  heartbeat?: { at: string; progress?: string };
  evidence?: Evidence;
  anomalies: Evidence[];
  history?: HistoryEvent[];
  historyOmitted?: number;
  notRecorded?: string[];
  messages?: { partitionId: string; offset: number; transactionId: string }[];
  deadLetters?: { id: string; partitionId: string; offset: number }[];
}

export interface OperationPage {
  operations: Operation[];
  next: string | null;
  warning?: string;
  unreadable?: number;
}

export interface HeldWork {
  queue: string;
  group: string;
  revision: string;
  heldOperations: number;
  undeliveredInDoubt: number;
  isNewContract: boolean;
}

export interface LostInterval {
  groups: HeldWork[];
}

export interface Contract {
  evidence?: { source?: string | null; requireResultId?: boolean };
  indeterminate?: { lookup?: string; owner?: string | null };
  commitBoundary?: string;
}

export interface Statement {
  statement: string;
  verdict: string;
  contract?: { contract: Contract } | null;
}

export interface Schedule {
  queue: string;
  name: string;
  cron: string | null;
  timezone: string | null;
  everySeconds: number | null;
  /** When it runs, in words. */
  description: string | null;
  warnings: string[];
  payload: unknown;
  headers: Record<string, string> | null;
  partition: string | null;
  catchUp: string;
  skipIfUnfinished: boolean;
  paused: boolean;
  nextRuns: string[];
  lastRun: { at: string; transactionId: string } | null;
  skipped: number;
  lastError: string | null;
  createdAt: string;
}

export interface StoredFile {
  name: string;
  bytes: number;
  modified: string;
}

export interface FileSet {
  kind: string;
  count: number;
  bytes: number;
  newest: StoredFile[];
}

export interface Storage {
  backend: string;
  durableCommit: number;
  disk: Disk | null;
  files: FileSet[];
  reclaimableBytes: number;
  compressed: { segments: number; bytes: number; originalBytes: number; pendingSegments: number };
  /** Null without tiering. */
  remote: { segments: number; bytes: number; cacheBytes: number } | null;
  commitLatency: { upToMs: number | null; count: number }[];
}

export interface Sharding {
  shard: number | null;
  active: boolean;
  map: { shards: { id: string; urls: string[] }[] } | null;
}
