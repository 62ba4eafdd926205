// The frame around every page: navigation, the daemon's health, and the choice of page.
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { Problems, useProblemList } from "../api/problems";
import { refresh, useConsole, useResource, type Resource } from "../api/resource";
import type { Health, Summary } from "../api/types";
import { Overlays } from "../components/dialog";
import { submitted } from "../components/forms";
import { Empty, Notice } from "../components/layout";
import { isOutage, ProblemCount, ProblemNotices } from "../components/problems";
import { Badge, Text } from "../components/text";
import { bytes, compact, count } from "../format";
import { Cluster } from "../pages/cluster";
import { DeadLetters } from "../pages/dead-letters";
import { EphemeralPage, EphemeralQueues } from "../pages/ephemeral";
import { Find } from "../pages/find";
import { GroupPage } from "../pages/group";
import { Groups } from "../pages/groups";
import { KeyValue } from "../pages/kv";
import { Locks } from "../pages/locks";
import { Messages } from "../pages/messages";
import { OperationPage } from "../pages/operation";
import { Operations } from "../pages/operations";
import { Overview } from "../pages/overview";
import { PartitionPage } from "../pages/partition";
import { Policies } from "../pages/policies";
import { QueuePage } from "../pages/queue";
import { Queues } from "../pages/queues";
import { Runbook, useRunbooks } from "../pages/runbook";
import { Schedules } from "../pages/schedules";
import { StoragePage } from "../pages/storage";
import { StreamPage, Streams } from "../pages/streams";
import { Timers } from "../pages/timers";
import { links, navigate, params, useRoute } from "../router";
import { useIdentity, usePermissions } from "../session";
import { Shortcuts } from "./keyboard";
import { SECTIONS } from "./sections";
import { ShardNotice } from "./shards";
import { ThemePicker } from "./theme";

function page(section: string, item: string, summary: Resource<Summary>, runbooks: Resource<string>) {
  const { queue, group, partition, name = item } = params();
  switch (section) {
    case "/":
      return <Overview summary={summary} />;
    case "/operations":
      return item ? <OperationPage id={item} /> : <Operations />;
    case "/dlq":
      return <DeadLetters />;
    case "/queues":
      if (name && partition) return <PartitionPage queue={name} name={partition} />;
      return name ? <QueuePage name={name} /> : <Queues />;
    case "/consumers":
      return queue && group ? <GroupPage queue={queue} name={group} /> : <Groups />;
    case "/messages":
      return <Messages summary={summary} />;
    case "/find":
      return <Find />;
    case "/policies":
      return <Policies />;
    case "/kv":
      return <KeyValue />;
    case "/timers":
      return <Timers />;
    case "/schedules":
      return <Schedules />;
    case "/locks":
      return <Locks />;
    case "/streams":
      return name ? <StreamPage name={name} /> : <Streams />;
    case "/ephemeral":
      return name ? <EphemeralPage name={name} /> : <EphemeralQueues />;
    case "/storage":
      return <StoragePage />;
    case "/cluster":
      return <Cluster />;
    case "/runbooks":
      return <Runbook anchor={item} source={runbooks} />;
    default:
      return <Empty title="Page not found">Choose a page from the menu.</Empty>;
  }
}

function Navigation({ section, summary }: { section: string; summary: Resource<Summary> }) {
  const can = usePermissions();
  const counts: Record<string, number | undefined> = {
    "/operations": summary.data?.totals.indeterminate,
    "/dlq": summary.data?.totals.deadLetters,
  };
  return (
    <nav aria-label="Pages">
      {SECTIONS.filter(({ node }) => can.node || !node).map(({ path, title, icon }) => (
        <a href={path} aria-current={path === section && "page"}>
          <svg viewBox="0 0 20 20" aria-hidden="true">
            <path d={icon} />
          </svg>
          {title}
          {!!counts[path] &&
            (summary.isOld ? (
              <span class="badge plain" title={`As of ${summary.loadedAt?.toISOString()}`}>
                was {compact(counts[path])}
              </span>
            ) : (
              <span class="badge warn">{compact(counts[path])}</span>
            ))}
        </a>
      ))}
    </nav>
  );
}

function Vitals({ node }: { node: NonNullable<Summary["node"]> }) {
  return (
    <span class="vitals">
      <span title="Percent of one core">
        CPU{" "}
        <b>
          {count(node.cpuPercent)}
          {node.cpuPercent !== null && "%"}
        </b>
      </span>
      <span>
        Memory <b>{bytes(node.memoryBytes)}</b>
      </span>
      <span>
        Disk <b>{bytes(node.disk?.freeBytes)}</b> free
      </span>
    </span>
  );
}

function SearchBox() {
  const submit = (event: Event) => {
    const before = location.href;
    navigate(links.find({ id: submitted(event).id?.trim() }));
    if (location.href === before) refresh();
    (event.currentTarget as HTMLFormElement).reset();
  };
  return (
    <form role="search" onSubmit={submit}>
      <input
        type="search"
        name="id"
        aria-label="Find a message"
        placeholder="Find a transaction id"
        autocomplete="off"
        spellcheck={false}
      />
    </form>
  );
}

const Recovery = ({ health: { phase, progress } }: { health: Health }) =>
  phase === "recovering" && progress.doneBytes < progress.totalBytes ? (
    <Notice tone="info">
      Recovery has read {bytes(progress.doneBytes)} of {bytes(progress.totalBytes)}.
    </Notice>
  ) : null;

export function Shell({ onSignOut }: { onSignOut: () => void }) {
  const [section, item] = useRoute();
  const identity = useIdentity();
  const health = useResource<Health>("/health");
  const summary = useConsole<Summary>("summary");
  const problems = useProblemList();
  // Without a leader, a node reports the progress of a recovery that has ended.
  const isLeaderless = problems.data?.problems.some(({ code }) => code === "no_leader") ?? true;
  const runbooks = useRunbooks();
  const [menuOpen, setMenuOpen] = useState(false);
  const main = useRef<HTMLElement>(null);
  useLayoutEffect(() => {
    setMenuOpen(false);
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, [section, item]);
  return (
    <Problems.Provider value={problems}>
      <Overlays>
        <div class="shell">
          <aside onClick={(event) => (event.target as Element).closest("a") && setMenuOpen(false)}>
            <a class="brand" href="/">
              <img src="/assets/icon.svg" alt="" />
              Comb
            </a>
            <button class="menu" aria-expanded={menuOpen} onClick={() => setMenuOpen(!menuOpen)}>
              Menu
            </button>
            <Navigation section={section} summary={summary} />
            <small>
              {summary.data?.node && !summary.isOld && <Vitals node={summary.data.node} />}
              Version <Text value={health.data?.version} /> · <a href="/runbooks">Runbooks</a> ·{" "}
              <a href="/assets/licenses.txt" target="_blank">
                Licences
              </a>
            </small>
          </aside>
          <div class="content">
            <header class="top">
              <ProblemCount />

              <SearchBox />
              <div class="actions">
                {identity.standalone ? (
                  <span class="muted wide-only">Authentication is off</span>
                ) : (
                  <>
                    <Text value={identity.subject} />
                    <Badge>{identity.roles.join(", ")}</Badge>
                    {identity.queues && (
                      <span class="badge info" title={identity.queues.join(", ")}>
                        Some queues only
                      </span>
                    )}
                    <button onClick={onSignOut}>Sign out</button>
                  </>
                )}
                <button onClick={refresh}>Refresh</button>
                <ThemePicker />
                <Shortcuts />
              </div>
            </header>
            <main ref={main} tabIndex={-1}>
              <ShardNotice />
              {section !== "/" && <ProblemNotices only={isOutage} />}
              {health.data && !health.isOld && !isLeaderless && <Recovery health={health.data} />}
              {page(section, item, summary, runbooks)}
            </main>
          </div>
        </div>
      </Overlays>
    </Problems.Provider>
  );
}
