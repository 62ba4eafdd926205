// Replay and removal of dead letters.
import { useRef } from "preact/hooks";
import { api, get, send, type Params } from "../api/client";
import { useResource } from "../api/resource";
import type { DeadLetter } from "../api/types";
import { Confirm } from "../components/dialog";
import { Select, type Values } from "../components/forms";
import { Facts, Loaded, Notice } from "../components/layout";
import { Code } from "../components/text";
import { count, groupName, plural } from "../format";
import { here, navigate } from "../router";

interface Replayed {
  matched: number;
  replayed: number;
  duplicates: number;
  remaining: number;
  error: string | null;
}

const Audience = () => (
  <Select
    label="Deliver to"
    name="scope"
    options={{
      group: "Only the group in which it failed",
      queue: "Every group, including those that already processed it",
    }}
  />
);

export function ReplayOne({ letter }: { letter: DeadLetter }) {
  const run = async ({ scope }: Values) => {
    const { result } = await send<{ result: string }>("POST", api(["dlq", letter.id, "replay"]), { scope });
    if (result !== "moved") throw new Error("The queue already has a replay of this dead letter. Nothing was changed.");
    navigate(here({ letter: null, message: null }));
    return "Replayed 1 dead letter.";
  };
  return (
    <Confirm title="Replay dead letter" verb="Replay" run={run}>
      <p>
        The message is appended to partition <Code value={letter.partition} /> of <Code value={letter.queue} /> as{" "}
        <Code value={`dlq:${letter.id}`} />, and the dead letter is removed.
      </p>
      <Audience />
      {letter.operationId && (
        <Notice tone="warn">
          If its operation is terminated, reopen that first. Otherwise no new attempt is allowed.
        </Notice>
      )}
    </Confirm>
  );
}

/** Counts the matches and fixes the period of the selection, so that later failures are not changed unseen. */
function useSelection(filter: Params) {
  const end = useRef<string>(null);
  const start = useRef<string>(null);
  const load = async (_: string, signal: AbortSignal) => {
    const {
      messages: [newest],
    } = await get<{ messages: DeadLetter[] }>(api(["dlq"], { queue: filter.queue, limit: 1 }), signal);
    end.current ??= new Date(newest ? Date.parse(newest.failedAt) + 1 : 0).toISOString();
    // The daemon converts an age, because the browser's clock can be wrong.
    if (filter.from)
      start.current ??= (
        await get<{ from: string }>(
          api(["console", "dead-letters"], { queue: filter.queue, from: filter.from }),
          signal,
        )
      ).from;
    const query = { ...filter, from: start.current, to: end.current };
    const { matched } = await send<Replayed>("POST", api(["dlq", "replay"], { ...query, dryRun: true }), {});
    return { query, matched };
  };
  return useResource(JSON.stringify(filter), { load, poll: false });
}

interface SelectionProps {
  filter: Values;
  /** The text that `errorHash` stands for. */
  error?: string;
  /** That of the dead letter that `id` stands for. */
  transactionId?: string | null;
}

function Selection({ filter, error, transactionId = filter.transactionId }: SelectionProps) {
  const code = (value?: string | null) => value && <Code value={value} />;
  return (
    <Facts
      of={{
        Queue: code(filter.queue),
        Group: code(groupName(filter.consumerGroup ?? "")) || "All groups",
        Error: code(error),
        "Error contains": code(filter.error),
        "Failed in the last": code(filter.from),
        "Transaction id": code(transactionId),
      }}
    />
  );
}

export function ReplayMany({ filter, error }: { filter: Values; error?: string }) {
  const selection = useSelection(filter);
  const run = async ({ scope }: Values) => {
    const result = await send<Replayed>("POST", api(["dlq", "replay"], selection.data?.query), { scope });
    const done = `Replayed ${plural(result.replayed, "dead letter")}.${result.duplicates ? ` Kept ${plural(result.duplicates, "duplicate")}.` : ""}`;
    if (result.error || result.remaining)
      throw new Error(`${done} ${count(result.remaining)} remain: ${result.error ?? "replay again to continue."}`);
    return done;
  };
  return (
    <Confirm title="Replay dead letters" verb="Replay" disabled={!selection.data?.matched} run={run}>
      <Loaded from={selection}>
        {({ matched }) => (
          <p>
            This moves <strong>{plural(matched, "dead letter")}</strong> back to the end of the original partitions,
            oldest first. Fix the cause first, and reopen any terminated operations, or the messages will fail again.
          </p>
        )}
      </Loaded>
      <Selection filter={filter} error={error} />
      <Audience />
    </Confirm>
  );
}

export function Purge(selected: SelectionProps) {
  const selection = useSelection(selected.filter);
  const run = async () => {
    const { deleted } = await send<{ deleted: number }>("DELETE", api(["dlq"], selection.data?.query));
    navigate(here({ letter: null, message: null, offset: null }));
    return `Purged ${plural(deleted, "dead letter")}.`;
  };
  return (
    <Confirm title="Purge dead letters" verb="Purge" danger disabled={!selection.data?.matched} run={run}>
      <Loaded from={selection}>
        {({ matched }) => (
          <Notice tone="warn">
            This permanently deletes <strong>{plural(matched, "dead letter")}</strong>. A replay is no longer possible
            afterwards.
          </Notice>
        )}
      </Loaded>
      <Selection {...selected} />
    </Confirm>
  );
}
