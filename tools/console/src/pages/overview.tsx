// Totals and what needs attention, followed by throughput and lag.
import { problemKey, useProblems } from "../api/problems";
import type { Resource } from "../api/resource";
import type { ProblemList, Summary } from "../api/types";
import { Activity } from "../components/chart";
import { groupTable } from "../components/groups";
import { Card, Empty, Loaded, Page, Stat } from "../components/layout";
import { ProblemRow } from "../components/problems";
import { pageOffset, Pager, Table } from "../components/table";
import { AsOf, CountAge } from "../components/text";
import { bytes, count, duration, plural } from "../format";

const PROBLEMS_PER_PAGE = 10;

function Attention({ list: { problems, omitted, queuesChecked }, summary }: { list: ProblemList; summary?: Summary }) {
  const shown = problems.slice(pageOffset()).slice(0, PROBLEMS_PER_PAGE);
  const empty =
    summary?.queues === 0 ? (
      <Empty title="No queues yet">
        A queue is created by its first push. For sample traffic, run <code>combctl demo --url {location.origin}</code>
      </Empty>
    ) : (
      <Empty title={queuesChecked ? "Nothing needs attention" : "Checking the queues…"} />
    );
  const note = queuesChecked
    ? omitted > 0 && `${count(omitted)} more are not listed`
    : "the queues have not been checked yet";
  return (
    <Card title="Needs attention" note={note}>
      {problems.length ? (
        <ul class="issues">
          {shown.map((problem) => (
            <ProblemRow key={problemKey(problem)} problem={problem} />
          ))}
        </ul>
      ) : (
        empty
      )}
      <Pager shown={shown.length} total={problems.length} size={PROBLEMS_PER_PAGE} />
    </Card>
  );
}

function Totals({ summary, from }: { summary: Summary; from: Resource<Summary> }) {
  const { totals, node } = summary;
  return (
    <div class="stats">
      <Stat label="Pending messages" value={count(totals.pending)} note={<CountAge of={from} />} href="/queues" />
      <Stat
        label="Longest lag"
        value={duration(totals.lagSeconds)}
        note={plural(totals.groups, "consumer group")}
        href="/consumers"
      />
      <Stat
        label="Indeterminate"
        value={count(totals.indeterminate)}
        note={`${count(totals.overdue)} of them overdue`}
        href="/operations"
      />
      <Stat label="Dead letters" value={count(totals.deadLetters)} note={<AsOf of={from} />} href="/dlq" />
      <Stat label="Stored messages" value={count(totals.stored)} note={bytes(totals.bytes)} href="/messages" />
      {node && (
        <Stat
          label="Disk free"
          value={bytes(node.disk?.freeBytes)}
          note={`of ${bytes(node.disk?.totalBytes)}`}
          href="/storage"
        />
      )}
    </div>
  );
}

export function Overview({ summary }: { summary: Resource<Summary> }) {
  const { data } = summary;
  const problems = useProblems();
  return (
    <Page
      title="Overview"
      note={data && `${plural(data.queues, "queue")} with ${plural(data.totals.partitions, "partition")}`}
    >
      <Loaded from={summary}>{(data) => <Totals summary={data} from={summary} />}</Loaded>
      <Loaded from={problems}>{(list) => <Attention list={list} summary={data} />}</Loaded>
      <Activity />
      {data && (
        <Card
          title="Slowest consumer groups"
          note={<CountAge of={summary} />}
          actions={<a href="/consumers">All groups →</a>}
        >
          <Table {...groupTable} rows={data.slowest} />
        </Card>
      )}
    </Page>
  );
}
