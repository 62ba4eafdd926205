// The frame around every page: navigation, the daemon's health, and the choice of page.
import { useLayoutEffect, useRef } from "preact/hooks";
import { refresh, useConsole, useResource, type Resource } from "../api/resource";
import type { Health, Summary } from "../api/types";
import { Overlays } from "../components/dialog";
import { Empty, Notice } from "../components/layout";
import { Badge, Text } from "../components/text";
import { bytes, compact, count, words } from "../format";
import { Cluster } from "../pages/cluster";
import { DeadLetters } from "../pages/dead-letters";
import { EphemeralPage, EphemeralQueues } from "../pages/ephemeral";
import { GroupPage } from "../pages/group";
import { Groups } from "../pages/groups";
import { KeyValue } from "../pages/kv";
import { Locks } from "../pages/locks";
import { Messages } from "../pages/messages";
import { OperationPage } from "../pages/operation";
import { Operations } from "../pages/operations";
import { isLow, Overview } from "../pages/overview";
import { QueuePage } from "../pages/queue";
import { Queues } from "../pages/queues";
import { StoragePage } from "../pages/storage";
import { StreamPage, Streams } from "../pages/streams";
import { Timers } from "../pages/timers";
import { params, useRoute } from "../router";
import { useIdentity, usePermissions } from "../session";
import { Shortcuts } from "./keyboard";
import { SECTIONS } from "./sections";
import { ThemePicker } from "./theme";

const PHASES: Record<string, string> = {
  full: "The disk is full, so pushes are rejected. Free disk space, or delete or expire messages.",
  stalled: "A commit has been waiting for the disk for several seconds. Check the device and the kernel log.",
  poisoned: "A write or fsync failed. Repair the disk, then restart the daemon.",
  recovering: "The daemon is recovering its log and will serve requests afterwards.",
  stopping: "The daemon is shutting down.",
};

function page(section: string, item: string, summary: Resource<Summary>, health?: Health) {
  const { queue, group, name = item } = params();
  switch (section) {
    case "/":
      return <Overview summary={summary} health={health} />;
    case "/operations":
      return item ? <OperationPage id={item} /> : <Operations />;
    case "/dlq":
      return <DeadLetters />;
    case "/queues":
      return name ? <QueuePage name={name} /> : <Queues />;
    case "/consumers":
      return queue && group ? <GroupPage queue={queue} name={group} /> : <Groups />;
    case "/messages":
      return <Messages summary={summary} />;
    case "/kv":
      return <KeyValue />;
    case "/timers":
      return <Timers />;
    case "/locks":
      return <Locks />;
    case "/streams":
      return name ? <StreamPage name={name} /> : <Streams />;
    case "/ephemeral":
      return name ? <EphemeralPage name={name} /> : <EphemeralQueues />;
    case "/storage":
      return <StoragePage health={health} />;
    case "/cluster":
      return <Cluster />;
    default:
      return <Empty title="Page not found">Choose a page from the menu.</Empty>;
  }
}

function Navigation({ section, summary }: { section: string; summary?: Summary }) {
  const can = usePermissions();
  const counts: Record<string, number | undefined> = {
    "/operations": summary?.totals.indeterminate,
    "/dlq": summary?.totals.deadLetters,
  };
  return (
    <nav aria-label="Pages">
      {SECTIONS.filter(({ node }) => can.node || !node).map(({ path, title, icon }) => (
        <a href={path} title={title} aria-current={path === section && "page"}>
          <svg viewBox="0 0 20 20" aria-hidden="true">
            <path d={icon} />
          </svg>
          <span class="wide-only">{title}</span>
          {!!counts[path] && <span class="badge warn wide-only">{compact(counts[path])}</span>}
        </a>
      ))}
    </nav>
  );
}

function Vitals({ health: { data, error }, node }: { health: Resource<Health>; node?: Summary["node"] }) {
  if (error) return <Badge tone="bad">Unreachable</Badge>;
  return (
    <>
      {data && <Badge tone={data.phase === "ready" ? "good" : "bad"}>{words(data.phase)}</Badge>}
      {node && (
        <span class="vitals wide-only">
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
          <span class={node.disk && isLow(node.disk) ? "badge bad" : ""}>
            Disk <b>{bytes(node.disk?.freeBytes)}</b> free
          </span>
        </span>
      )}
    </>
  );
}

function HealthBanner({ health: { phase, cause, progress } }: { health: Health }) {
  if (phase === "ready") return null;
  // A cluster node reports this phase whenever it cannot serve, and gives the reason.
  if (phase === "recovering" && cause) return <Notice tone="bad">{words(cause)}.</Notice>;
  return (
    <Notice tone="bad">
      {PHASES[phase]} {cause}{" "}
      {phase === "recovering" && `${bytes(progress.doneBytes)} of ${bytes(progress.totalBytes)} read.`}
    </Notice>
  );
}

export function Shell({ onSignOut }: { onSignOut: () => void }) {
  const [section, item] = useRoute();
  const identity = useIdentity();
  const health = useResource<Health>("/health");
  const summary = useConsole<Summary>("summary");
  const main = useRef<HTMLElement>(null);
  useLayoutEffect(() => {
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, [section, item]);
  return (
    <Overlays>
      <div class="shell">
        <aside>
          <a class="brand" href="/" aria-label="Comb">
            <img src="/assets/icon.svg" alt="" />
            <span class="wide-only">Comb</span>
          </a>
          <Navigation section={section} summary={summary.data} />
          <small class="wide-only">
            Version <Text value={health.data?.version} /> ·{" "}
            <a href="/assets/licenses.txt" target="_blank">
              Licences
            </a>
          </small>
        </aside>
        <div class="content">
          <header class="top">
            <Vitals health={health} node={summary.data?.node} />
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
            {health.data && !health.error && <HealthBanner health={health.data} />}
            {page(section, item, summary, health.data)}
          </main>
        </div>
      </div>
    </Overlays>
  );
}
