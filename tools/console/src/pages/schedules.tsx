// Recurring schedules, with their runs and their payload.
import { api, getText, see, send, sourcesOf, type Seen } from "../api/client";
import { useResource } from "../api/resource";
import type { Schedule } from "../api/types";
import { Action, Modal } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { KeyedList } from "../components/keyed";
import { Empty, Facts, Loaded, Notice, Page } from "../components/layout";
import { Payload } from "../components/payload";
import type { Column } from "../components/table";
import { Badge, Code, Excerpt, Link, QueueLink, Text, Time } from "../components/text";
import { ConfirmSeen } from "../dialogs/seen";
import { plural, sentence } from "../format";
import { inputText } from "../options";
import { here, links, navigate, params } from "../router";
import { usePermissions } from "../session";

const CATCH_UP: Record<string, string> = {
  one: "The last one is pushed",
  all: "The last 100 are pushed",
  none: "They are skipped",
};

const closeDrawer = () => navigate(here({ schedule: null }));

const CONTROLS = {
  run: { verb: "Run now", done: "Pushed a message for", effect: "pushes a message now. Its next run stays the same." },
  pause: { verb: "Pause", done: "Paused", effect: "pushes nothing until you resume it, even if a worker restarts." },
  resume: { verb: "Resume", done: "Resumed", effect: "continues with its next run, and does not catch up." },
};

/** The properties of a dialog that changes this schedule. */
function onSchedule(schedule: Schedule, change: (revision: string) => Promise<string>) {
  const definition = ({ createdAt, cron, timezone, everySeconds, partition, payload, headers }: Schedule) =>
    JSON.stringify([createdAt, cron, timezone, everySeconds, partition, payload, headers]);
  return {
    read: () => see<Schedule>(api(["schedules", schedule.queue, schedule.name])),
    isShown: (current: Schedule) => definition(current) === definition(schedule),
    run: (_: unknown, { revision }: Seen<Schedule>) => change(revision),
  };
}

function Control({ schedule, action }: { schedule: Schedule; action: keyof typeof CONTROLS }) {
  const { queue, name } = schedule;
  const { verb, done, effect } = CONTROLS[action];
  const change = async (revision: string) => {
    await send("POST", api(["schedules", queue, name, action]), undefined, revision);
    return `${done} ${name}.`;
  };
  return (
    <Action label={verb}>
      <ConfirmSeen title={verb} verb={verb} {...onSchedule(schedule, change)}>
        {() => (
          <p>
            The schedule <Code value={name} /> of <Code value={queue} /> {effect}
          </p>
        )}
      </ConfirmSeen>
    </Action>
  );
}

const Controls = ({ schedule }: { schedule: Schedule }) => (
  <>
    <Control schedule={schedule} action="run" />
    <Control schedule={schedule} action={schedule.paused ? "resume" : "pause"} />
  </>
);

function DeleteSchedule({ schedule }: { schedule: Schedule }) {
  const { queue, name } = schedule;
  const change = async (revision: string) => {
    await send("DELETE", api(["schedules", queue, name]), undefined, revision);
    closeDrawer();
    return `Deleted schedule ${name}.`;
  };
  return (
    <ConfirmSeen title="Delete schedule" verb="Delete" danger {...onSchedule(schedule, change)}>
      {() => (
        <>
          <p>
            This permanently deletes the schedule <Code value={name} /> of <Code value={queue} />. The messages that it
            has pushed stay in the queue.
          </p>
          <Notice tone="warn">
            A worker that declares this schedule will create it again. Remove it from the worker's code, or pause it
            instead.
          </Notice>
        </>
      )}
    </ConfirmSeen>
  );
}

const Status = ({ schedule: { paused, lastError, skipped } }: { schedule: Schedule }) => (
  <>
    {paused ? <Badge tone="warn">Paused</Badge> : lastError ? <Badge tone="bad">Blocked</Badge> : <Badge>Active</Badge>}
    {skipped > 0 && <div class="muted">{plural(skipped, "run")} skipped</div>}
  </>
);

const Rule = ({ of: { cron, timezone, everySeconds } }: { of: Schedule }) => (
  <div>
    <Code value={cron ?? `every ${inputText(everySeconds, "seconds")}`} />
    <div class="muted">{timezone}</div>
  </div>
);

const detailsLink = ({ queue, name }: Schedule) => here({ schedule: `${queue}/${name}` });

const COLUMNS: Column<Schedule>[] = [
  { title: "Schedule", cell: (row) => <Link href={detailsLink(row)} text={row.name} /> },
  { title: "Queue", cell: (row) => <QueueLink name={row.queue} /> },
  {
    title: "When",
    cell: (row) => (
      <>
        <Rule of={row} />
        {row.description && <Excerpt value={row.description} />}
      </>
    ),
  },
  {
    title: "Status",
    cell: (row) => (
      <>
        <Status schedule={row} />{" "}
        {row.warnings.length > 0 && (
          <a href={detailsLink(row)}>
            <Badge tone="warn">{plural(row.warnings.length, "warning")}</Badge>
          </a>
        )}
        {row.lastError && <Excerpt value={row.lastError} />}
      </>
    ),
  },
  { title: "Last run", right: true, cell: (row) => <Time value={row.lastRun?.at} /> },
  { title: "Next run", right: true, cell: (row) => <Time value={row.nextRuns[0]} /> },
];

const ACTIONS: Column<Schedule> = {
  title: "Actions",
  right: true,
  cell: (row) => (
    <div class="actions">
      <Controls schedule={row} />
    </div>
  ),
};

function Details({ schedule, source }: { schedule: Schedule; source: string | null }) {
  const can = usePermissions();
  const { queue, lastRun, nextRuns, lastError, warnings } = schedule;
  return (
    <>
      {lastError && (
        <Notice tone="bad">
          <Text value={sentence(lastError)} />
        </Notice>
      )}
      {warnings.map((warning) => (
        <Notice tone="warn">
          <Text value={sentence(warning)} />
        </Notice>
      ))}
      <div class="split">
        <Payload source={source} headers={schedule.headers} />
        <div>
          <Facts
            of={{
              Name: <Code value={schedule.name} />,
              Queue: <QueueLink name={queue} />,
              Partition: schedule.partition && <Text value={schedule.partition} />,
              When: <Rule of={schedule} />,
              "In words": schedule.description && <Text value={schedule.description} />,
              Status: <Status schedule={schedule} />,
              "Next runs":
                nextRuns.length > 0 &&
                nextRuns.map((time) => (
                  <p>
                    <Time value={time} />
                  </p>
                )),
              "Last run": lastRun && (
                <a href={links.find({ queue, id: lastRun.transactionId })}>
                  <Time value={lastRun.at} />
                </a>
              ),
              "Missed runs": CATCH_UP[schedule.catchUp],
              Overlap: schedule.skipIfUnfinished && "A run is skipped while the previous one is unfinished",
              Created: <Time value={schedule.createdAt} utc />,
            }}
          />
          {can.write && (
            <div class="actions">
              <Controls schedule={schedule} />
              <Action label="Delete schedule" kind="danger">
                <DeleteSchedule schedule={schedule} />
              </Action>
            </div>
          )}
        </div>
      </div>
    </>
  );
}

/** `path` is the queue and the name. Only the queue can contain a slash. */
async function load(path: string, signal: AbortSignal) {
  const slash = path.lastIndexOf("/");
  const text = await getText(api(["schedules", path.slice(0, slash), path.slice(slash + 1)]), signal);
  return { schedule: JSON.parse(text) as Schedule, source: sourcesOf(text)("payload") };
}

function Drawer({ path }: { path: string }) {
  const found = useResource(path, { load });
  return (
    <Modal title="Schedule" drawer onClose={closeDrawer}>
      {found.error?.status === 404 ? (
        <Empty title="Schedule not found">It may have been deleted, alone or with its queue or partition.</Empty>
      ) : (
        <Loaded from={found}>{(data) => <Details {...data} />}</Loaded>
      )}
    </Modal>
  );
}

export function Schedules() {
  const can = usePermissions();
  const { queue, schedule } = params();
  return (
    <Page title="Schedules" note="Messages that are pushed at recurring times.">
      <Filters>
        <Field label="Queue" name="queue" />
      </Filters>
      <KeyedList
        title="Recurring schedules"
        from={{ url: api(["schedules"]), field: "schedules", filter: { queue } }}
        columns={can.write ? [...COLUMNS, ACTIONS] : COLUMNS}
        id={(row) => [row.queue, row.name]}
        empty={<Empty title="No schedules found">Declare one in a worker, or with combctl schedules set.</Empty>}
      />
      {schedule && <Drawer path={schedule} />}
    </Page>
  );
}
