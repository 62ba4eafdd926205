// Disk and memory use, commit latency, segments and checkpoints.
import { useConsole } from "../api/resource";
import type { FileSet, Point, Storage, StoredFile } from "../api/types";
import { Chart } from "../components/chart";
import { concernsStorage } from "../components/destinations";
import { Bar, Card, Empty, Loaded, Page, Stat } from "../components/layout";
import { MemoryUse } from "../components/memory";
import { isOutage, ProblemNotices } from "../components/problems";
import { PagedTable, Table, type Column } from "../components/table";
import { Code, Time } from "../components/text";
import { bytes, compact, count, DASH, milliseconds, plural, words } from "../format";

const FILE_COLUMNS: Column<StoredFile>[] = [
  { title: "File", cell: (row) => <Code value={row.name} /> },
  { title: "Size", right: true, cell: (row) => bytes(row.bytes) },
  { title: "Last written", right: true, cell: (row) => <Time value={row.modified} /> },
];

const KINDS: Record<string, string> = {
  segments: "The messages of all queues",
  indexes: "Where each message is in its segment",
  cursors: "The log of changes such as leases, acks and options",
  checkpoints: "Snapshots of the state, and partitions that are kept on disk",
  spare: "Empty files that are allocated in advance, so that a write need not wait for the next one",
  quarantine: "Copies of data that recovery truncated; the daemon never reads them",
  history: "Obsolete files that are kept for the recovery window",
  raft: "The replication log of a cluster node",
  ids: "Which segments may hold a transaction id",
};

/** The bound of the histogram bucket that contains a quantile. */
function quantile(buckets: Storage["commitLatency"], share: number): string {
  let rank = share * buckets.reduce((sum, bucket) => sum + bucket.count, 0);
  if (!rank) return DASH;
  const bound = buckets.find((bucket) => (rank -= bucket.count) <= 0)?.upToMs;
  return bound ? `≤ ${milliseconds(bound)}` : `> ${milliseconds(buckets.at(-2)?.upToMs)}`;
}

function Files({ storage, kind, hint }: { storage: Storage; kind: string; hint: string }) {
  const { newest = [], count: total = 0 } = storage.files.find((set) => set.kind === kind) ?? {};
  return (
    <Card
      title={words(kind)}
      note={total > newest.length ? `the newest ${newest.length} of ${count(total)}` : plural(total, "file")}
    >
      <PagedTable
        rows={newest}
        columns={FILE_COLUMNS}
        id={(row) => row.name}
        size={10}
        param={kind}
        empty={<Empty title={`No ${kind} yet`}>{hint}</Empty>}
      />
    </Card>
  );
}

function compressionNote({ segments, originalBytes, pendingSegments }: Storage["compressed"]) {
  const done = segments ? `${plural(segments, "segment")}, originally ${bytes(originalBytes)}` : "no segments yet";
  return pendingSegments ? `${done}; ${count(pendingSegments)} waiting` : done;
}

function Details({ storage }: { storage: Storage }) {
  const activity = useConsole<{ points: Point[] }>("activity");
  const { compressed, remote } = storage;
  const used = storage.files.reduce((sum, set) => sum + set.bytes, 0);
  const usage: Column<FileSet>[] = [
    { title: "Kind", cell: (row) => words(row.kind) },
    { title: "Content", cell: (row) => <span class="muted">{KINDS[row.kind]}</span> },
    { title: "Files", right: true, cell: (row) => count(row.count) },
    {
      title: "Size",
      right: true,
      cell: (row) => (
        <>
          {bytes(row.bytes)} <Bar share={row.bytes / used} />
        </>
      ),
    },
  ];
  return (
    <>
      <div class="stats">
        <Stat label="Local" value={bytes(used + (remote?.cacheBytes ?? 0))} note="all data files, with preallocation" />
        <Stat label="Reclaimable" value={bytes(storage.reclaimableBytes)} note="combctl compact frees it now" />
        <Stat label="Compressed" value={bytes(compressed.bytes)} note={compressionNote(compressed)} />
        <Stat
          label="Remote"
          value={bytes(remote?.bytes)}
          note={
            remote
              ? `${plural(remote.segments, "segment")} only in the archive; ${bytes(remote.cacheBytes)} cached`
              : "tiering is off"
          }
        />
        <Stat
          label="Disk free"
          value={bytes(storage.disk?.freeBytes)}
          note={`pushes stop below ${bytes(storage.disk?.reserveBytes)}`}
        />
      </div>
      <div class="stats">
        <Stat label="Median commit" value={quantile(storage.commitLatency, 0.5)} note="since the daemon started" />
        <Stat label="p99 commit" value={quantile(storage.commitLatency, 0.99)} note="since the daemon started" />
        <Stat
          label="Last durable commit"
          value={count(storage.durableCommit)}
          note={`I/O backend: ${storage.backend}`}
        />
      </div>
      <Loaded from={activity}>
        {({ points }) => (
          <div class="columns">
            <Card title="Commit latency" note="write and fsync, last 15 min">
              <Chart points={points} format={milliseconds} lines={[["commitMs", "Mean", "warn"]]} />
            </Card>
            <Card title="Commit rate" note="per second, last 15 min">
              <Chart points={points} format={compact} lines={[["commits", "Commits", "info"]]} />
            </Card>
          </div>
        )}
      </Loaded>
      <div class="columns">
        <Files storage={storage} kind="segments" hint="Segments hold the messages of all queues." />
        <Files
          storage={storage}
          kind="checkpoints"
          hint="One is written when the log has grown enough. Until then, a restart replays the log."
        />
      </div>
      <Card title="Disk use" actions={<a href="/queues?sort=bytes">Largest queues →</a>}>
        <Table rows={storage.files} columns={usage} id={(row) => row.kind} />
      </Card>
    </>
  );
}

export function StoragePage() {
  const storage = useConsole<Storage>("storage");
  return (
    <Page title="Storage" note="The log, the disk that holds it, and memory.">
      <ProblemNotices only={(problem) => concernsStorage(problem) && !isOutage(problem)} />
      <Loaded from={storage}>{(data) => <Details storage={data} />}</Loaded>
      {storage.data && <MemoryUse />}
    </Page>
  );
}
