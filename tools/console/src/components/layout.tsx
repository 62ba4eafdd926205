// Page structure, and the loading, empty and error states.
import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import { refresh, type Resource } from "../api/resource";
import { visible } from "../format";
import { Text, Time, type Tone } from "./text";

interface Section {
  title: string;
  note?: ComponentChildren;
  actions?: ComponentChildren;
  children?: ComponentChildren;
}

export function Page({ title, note, actions, children }: Section) {
  useEffect(() => {
    document.title = `${visible(title)} · Comb`;
  }, [title]);
  return (
    <>
      <header class="page-head">
        <div>
          <h1>
            <Text value={title} />
          </h1>
          <p class="muted">{note}</p>
        </div>
        <div class="actions">{actions}</div>
      </header>
      {children}
    </>
  );
}

export function Card({ title, note, actions, children }: Section) {
  return (
    <section class="card" aria-label={title}>
      <header>
        <h2>{title}</h2>
        <span class="muted">{note}</span>
        <div class="actions">{actions}</div>
      </header>
      {children}
    </section>
  );
}

export const Empty = ({ title, children }: Section) => (
  <div class="empty">
    <strong>{title}</strong>
    <p>{children}</p>
  </div>
);

export const Notice = ({ tone, children }: { tone: Tone; children: ComponentChildren }) => (
  <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "note"}>
    {children}
  </div>
);

/** Renders a resource. Old data stays visible below a notice with its time. */
export function Loaded<T>({
  from: { data, error, loadedAt, isOld },
  children,
}: {
  from: Resource<T>;
  children: (data: T) => ComponentChildren;
}) {
  return (
    <>
      {(error || isOld) && (
        <Notice tone={error ? "bad" : "plain"}>
          {error && <Text value={error.message} />}{" "}
          {isOld && (
            <>
              Showing data from <Time value={loadedAt?.toISOString()} />.
            </>
          )}{" "}
          {error && (
            <button type="button" onClick={refresh}>
              Retry
            </button>
          )}
        </Notice>
      )}
      {data !== undefined
        ? children(data)
        : !error && (
            <div class="empty" aria-busy="true">
              Loading…
            </div>
          )}
    </>
  );
}

export function Stat({
  label,
  value,
  note,
  href,
}: {
  label: string;
  value: string;
  note?: ComponentChildren;
  href?: string;
}) {
  const content = (
    <>
      <span>{label}</span>
      <strong>{value}</strong>
      <small>{note}</small>
    </>
  );
  return href ? (
    <a class="stat" href={href}>
      {content}
    </a>
  ) : (
    <div class="stat">{content}</div>
  );
}

/** Labelled values. Absent ones are left out. */
export function Facts({ of }: { of: Record<string, ComponentChildren> }) {
  const present = Object.entries(of).filter(([, value]) => value || value === 0);
  return (
    <dl class="facts">
      {present.map(([label, value]) => (
        <div key={label}>
          <dt>{label}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

export function Tabs({
  label,
  current,
  tabs,
  href,
}: {
  label: string;
  current: string;
  tabs: Record<string, string>;
  href: (tab: string) => string;
}) {
  return (
    <nav class="tabs" aria-label={label}>
      {Object.entries(tabs).map(([tab, text]) => (
        <a key={tab} href={href(tab)} aria-current={tab === current}>
          {text}
        </a>
      ))}
    </nav>
  );
}

export const Bar = ({ share }: { share: number }) => (
  <span class="bar" aria-hidden="true">
    <span style={{ width: `${100 * (share || 0)}%` }} />
  </span>
);
