// Releases the work that a restore has held. The request names the revision of the preview, so it covers nothing else.
import { api, ApiError, get, send, type Seen } from "../api/client";
import type { Contract, LostInterval, OperationPage } from "../api/types";
import { Field, type Values } from "../components/forms";
import { Notice } from "../components/layout";
import { Code } from "../components/text";
import { count, plural } from "../format";
import { DecidedBy } from "./operation";
import { ConfirmSeen } from "./seen";

const PREVIEW_ROWS = 20;

interface Names {
  queue: string;
  group: string;
}

async function loadPreview({ queue, group }: Names) {
  // The revision is read first, so that it cannot cover work that the list lacks.
  const { groups } = await get<LostInterval>(api(["lost-interval"]));
  const held = groups.find((row) => row.queue === queue && row.group === group);
  if (!held) throw new ApiError("This group has already been released.", 404);
  const query = { queue, group, awaiting: "release", keys: true, limit: PREVIEW_ROWS };
  const [{ operations }, { contract }] = await Promise.all([
    get<OperationPage>(api(["operations"], query)),
    get<{ contract: Contract }>(api(["contracts", queue, group])),
  ]);
  return { value: { ...held, operations, contract }, revision: held.revision };
}

type Previewed = Awaited<ReturnType<typeof loadPreview>>["value"];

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
  const run = async ({ by, reason }: Values, { revision }: Seen<Previewed>) => {
    const { releasedOperations, withoutMessage } = await send<{ releasedOperations: number; withoutMessage: number }>(
      "POST",
      api(["contracts", queue, group, "release"]),
      { by: by?.trim(), reason: reason?.trim(), revision },
    );
    const lost = withoutMessage
      ? ` The push of ${plural(withoutMessage, "operation")} was lost; that work waits until you resend or replay it.`
      : "";
    return `Released ${plural(releasedOperations, "operation")} and all undelivered messages.${lost}`;
  };
  return (
    <ConfirmSeen title="Release held work" verb="Release" danger read={() => loadPreview({ queue, group })} run={run}>
      {(preview) => (
        <>
          <p>
            Group <Code value={group} /> of queue <Code value={queue} />
          </p>
          <Summary {...preview} />
          <Preview {...preview} />
        </>
      )}
    </ConfirmSeen>
  );
}
