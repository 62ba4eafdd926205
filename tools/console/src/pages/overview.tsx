// What needs attention, followed by totals, throughput and lag.
import type { ComponentChildren } from "preact";
import type { Resource } from "../api/resource";
import type { Disk, Health, Issue, Memory, Summary } from "../api/types";
import { Activity } from "../components/chart";
import { groupTable } from "../components/groups";
import { Card, Empty, Loaded, Page, Stat } from "../components/layout";
import { memoryProblem, useMemory } from "../components/memory";
import { pageOffset, Pager, Table } from "../components/table";
import { Badge, Code, countAge, type Tone } from "../components/text";
import { bytes, count, duration, groupName, plural } from "../format";
import { links } from "../router";

const ITEMS_PER_PAGE = 10;

interface Item {
  tone: Tone;
  label: string;
  text: ComponentChildren;
  action: string;
  href: string;
}

export const isLow = (disk: Disk) => disk.freeBytes < Math.max(2 * disk.reserveBytes, disk.totalBytes / 10);

function describe({ kind, queue, group, count, seconds }: Issue): Item {
  const name = <Code value={queue} />;
  switch (kind) {
    case "overdue":
    case "indeterminate":
      return {
        tone: kind === "overdue" ? "bad" : "warn",
        label: kind === "overdue" ? "Overdue" : "Indeterminate",
        text: (
          <>
            {name} has {plural(count, "operation")} with an unknown outcome, waiting for up to {duration(seconds)}
          </>
        ),
        action: "Reconcile",
        href: links.operations({ queue }),
      };
    case "lag":
      return {
        tone: "warn",
        label: "Lagging",
        text: (
          <>
            <Code value={groupName(group ?? "")} /> is {duration(seconds)} and {plural(count, "message")} behind in{" "}
            {name}
          </>
        ),
        action: "Inspect group",
        href: links.group(queue, group ?? ""),
      };
    case "dead_letters":
      return {
        tone: "warn",
        label: "Dead letters",
        text: (
          <>
            {name} has {plural(count, "dead letter")}
          </>
        ),
        action: "Review errors",
        href: links.deadLetters({ queue }),
      };
    case "no_retention":
      return {
        tone: "warn",
        label: "No retention",
        text: (
          <>
            {name} keeps {bytes(count)} of consumed messages; set <code>completedRetentionSeconds</code> and{" "}
            <code>retentionEnabled</code> to free them
          </>
        ),
        action: "Inspect queue",
        href: links.queue(queue),
      };
    case "no_consumer":
      return {
        tone: "info",
        label: "No consumer",
        text: (
          <>
            {name} has {plural(count, "message")} and no consumer group
          </>
        ),
        action: "Inspect queue",
        href: links.queue(queue),
      };
  }
}

function nodeItems({ node }: Summary, health?: Health, memory?: Memory): Item[] {
  const items: Item[] = [];
  const add = (label: string, text: string, action = "Inspect storage", href = "/storage") =>
    items.push({ tone: "bad", label, text, action, href });
  if (health && health.phase !== "ready") add("Not ready", "The daemon is not storing new messages");
  for (const text of node?.clusterProblems ?? []) add("Cluster", text, "Inspect cluster", "/cluster");
  const problem = node && memory && memoryProblem(memory);
  if (problem) items.push({ ...problem, action: "Inspect memory", href: "/storage" });
  if (node?.doubleEffects)
    add(
      "Double effect",
      `${plural(node.doubleEffects, "double effect")} recorded since the daemon started`,
      "Review",
      links.operations({ view: "double" }),
    );
  if (node && health?.scrub?.corruptFiles)
    add("Corrupt files", `The background scrub found corruption in ${plural(health.scrub.corruptFiles, "file")}`);
  if (node?.corruptReads)
    add("Corruption", `${plural(node.corruptReads, "read")} failed since the daemon started; run combctl verify`);
  if (node?.disk && isLow(node.disk))
    add("Low disk", `${bytes(node.disk.freeBytes)} free; pushes are rejected below ${bytes(node.disk.reserveBytes)}`);
  return items;
}

function Attention({ summary, health, memory }: { summary: Summary; health?: Health; memory?: Memory }) {
  const items = [...nodeItems(summary, health, memory), ...summary.issues.map(describe)];
  const shown = items.slice(pageOffset()).slice(0, ITEMS_PER_PAGE);
  const omitted = summary.issueCount - summary.issues.length;
  const empty = !summary.queues ? (
    <Empty title="No queues yet">
      A queue is created by its first push. For sample traffic, run <code>combctl demo --url {location.origin}</code>
    </Empty>
  ) : summary.countAgeSeconds === null ? (
    <Empty title="Checking consumer lag…">There are no dead letters or indeterminate operations.</Empty>
  ) : (
    <Empty title="Nothing needs attention">
      There are no indeterminate operations, dead letters or lagging groups.
    </Empty>
  );
  return (
    <Card title="Needs attention" note={omitted > 0 && `${count(omitted)} less urgent items are not listed`}>
      {items.length ? (
        <ul class="issues">
          {shown.map((item) => (
            <li key={item.label + item.href}>
              <a href={item.href}>
                <Badge tone={item.tone}>{item.label}</Badge>
                <span>{item.text}</span>
                <span class="next">{item.action} →</span>
              </a>
            </li>
          ))}
        </ul>
      ) : (
        empty
      )}
      <Pager shown={shown.length} total={items.length} size={ITEMS_PER_PAGE} />
    </Card>
  );
}

function Totals({ summary }: { summary: Summary }) {
  const { totals, node } = summary;
  return (
    <div class="stats">
      <Stat label="Pending messages" value={count(totals.pending)} note={countAge(summary)} href="/queues" />
      <Stat
        label="Longest lag"
        value={duration(totals.lagSeconds)}
        note={plural(totals.groups, "consumer group")}
        href="/consumers"
      />
      <Stat
        label="Indeterminate"
        value={count(totals.indeterminate)}
        note={`${count(totals.overdue)} overdue`}
        href="/operations"
      />
      <Stat label="Dead letters" value={count(totals.deadLetters)} note="now" href="/dlq" />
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

export function Overview({ summary, health }: { summary: Resource<Summary>; health?: Health }) {
  const { data } = summary;
  const memory = useMemory().data;
  return (
    <Page
      title="Overview"
      note={data && `${plural(data.queues, "queue")} with ${plural(data.totals.partitions, "partition")}`}
    >
      <Loaded from={summary}>
        {(data) => (
          <>
            <Attention summary={data} health={health} memory={memory} />
            <Totals summary={data} />
          </>
        )}
      </Loaded>
      <Activity />
      {data && (
        <Card title="Slowest consumer groups" note={countAge(data)} actions={<a href="/consumers">All groups →</a>}>
          <Table {...groupTable} rows={data.slowest} />
        </Card>
      )}
    </Page>
  );
}
