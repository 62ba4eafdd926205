// Releases the work that a restore has held. The request names the revision of the preview, so it covers nothing else.
import { api, get, send } from "../api/client";
import { useResource } from "../api/resource";
import type { Contract, LostInterval, OperationPage } from "../api/types";
import { Confirm } from "../components/dialog";
import { Field, type Values } from "../components/forms";
import { Loaded, Notice } from "../components/layout";
import { Code } from "../components/text";
import { count, plural } from "../format";
import { DecidedBy } from "./operation";

const PREVIEW_ROWS = 20;

interface Names {
  queue: string;
  group: string;
}

async function loadPreview({ queue, group }: Names, signal: AbortSignal) {
  // The revision is read first, so that it cannot cover work that the list lacks.
  const { groups } = await get<LostInterval>(api(["lost-interval"]), signal);
  const held = groups.find((row) => row.queue === queue && row.group === group);
  if (!held) throw new Error("This group has already been released.");
  const query = { queue, group, awaiting: "release", keys: true, limit: PREVIEW_ROWS };
  const [{ operations }, { contract }] = await Promise.all([
    get<OperationPage>(api(["operations"], query), signal),
    get<{ contract: Contract }>(api(["contracts", queue, group]), signal),
  ]);
  return { ...held, operations, contract };
}

type Previewed = Awaited<ReturnType<typeof loadPreview>>;

const Summary = ({ heldOperations, undeliveredInDoubt, contract }: Previewed) => (
  <Notice tone="info">
    This releases {plural(heldOperations, "held operation")} and up to{" "}
    {plural(undeliveredInDoubt, "undelivered message")}
    {contract.commitBoundary === "pending_effect" &&
      ", and all handed-off work that no relay has claimed since the restore"}
    .
  </Notice>
);

function Preview(preview: Previewed) {
  const { heldOperations, undeliveredInDoubt, operations, contract } = preview;
  return (
    <>
      {operations.length > 0 && (
        <p>
          {operations.map((row, index) => (
            <>
              {index > 0 && ", "}
              <Code value={row.key ?? row.id} />
            </>
          ))}
          {heldOperations > operations.length && ` and ${count(heldOperations - operations.length)} more`}
        </p>
      )}
      <Notice tone="warn">
        Work that your application cancelled in the lost interval will run, unless you terminate it first. Workers with
        a lookup ask it first. A worker without one repeats every effect that was not reconciled.
      </Notice>
      {undeliveredInDoubt > 0 && (
        <Notice tone="warn">
          Undelivered messages are not listed, and they run even if they were cancelled. To see them, start the workers,
          and decide any held operation that blocks its partition. Cancel delayed messages and timers again.
        </Notice>
      )}
      {preview.isNewContract && heldOperations + undeliveredInDoubt > 0 && (
        <Notice tone="warn">
          This contract is newer than the restored data. If a plain consumer or a group of another name did this work in
          the lost interval, no lookup finds it and the release repeats it. Reconcile that work first.
        </Notice>
      )}
      <p class="muted">
        Bring the lost pushes back first, because those that producers send after the release are not held. If the steps
        of other groups push work to this one, let them finish first.
      </p>
      <Field label="Reason" name="reason" required hint="Kept in the ledger. Do not include personal data." />
      <DecidedBy name="by" owner={contract.indeterminate?.owner} />
    </>
  );
}

export function Release({ queue, group }: Names) {
  const load = (_: string, signal: AbortSignal) => loadPreview({ queue, group }, signal);
  const preview = useResource(JSON.stringify([queue, group]), { load, poll: false });
  const run = async ({ by, reason }: Values) => {
    const { releasedOperations, withoutMessage } = await send<{ releasedOperations: number; withoutMessage: number }>(
      "POST",
      api(["contracts", queue, group, "release"]),
      { by: by?.trim(), reason: reason?.trim(), revision: preview.data?.revision },
    );
    const lost = withoutMessage
      ? ` The push of ${plural(withoutMessage, "operation")} was lost; that work waits until you resend or replay it.`
      : "";
    return `Released ${plural(releasedOperations, "operation")} and all undelivered messages.${lost}`;
  };
  return (
    <Confirm
      title="Release held work"
      verb="Release"
      danger
      disabled={!preview.data || !!preview.error}
      summary={preview.data && <Summary {...preview.data} />}
      run={run}
    >
      <p>
        Group <Code value={group} /> of queue <Code value={queue} />
      </p>
      <Loaded from={preview}>{(data) => <Preview {...data} />}</Loaded>
    </Confirm>
  );
}
