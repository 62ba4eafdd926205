// Recurring schedules, with their last and next run.
import { api, send } from "../api/client";
import { Action, Confirm } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { KeyedList } from "../components/keyed";
import { Empty, Page } from "../components/layout";
import type { Column } from "../components/table";
import { Badge, Code, QueueLink, Text, Time } from "../components/text";
import { plural } from "../format";
import { inputText } from "../options";
import { params } from "../router";
import { usePermissions } from "../session";

interface Schedule {
  queue: string;
  name: string;
  cron: string | null;
  timezone: string | null;
  everySeconds: number | null;
  paused: boolean;
  nextRuns: string[];
  lastRun: { at: string } | null;
  skipped: number;
  lastError: string | null;
}

const CONTROLS = {
  run: { verb: "Run now", done: "Pushed a message for", effect: "pushes a message now. Its next run stays the same." },
  pause: { verb: "Pause", done: "Paused", effect: "pushes nothing until you resume it, even if a worker restarts." },
  resume: { verb: "Resume", done: "Resumed", effect: "continues with its next run, and does not catch up." },
};

function Control({ schedule: { queue, name }, action }: { schedule: Schedule; action: keyof typeof CONTROLS }) {
  const { verb, done, effect } = CONTROLS[action];
  const run = async () => {
    await send("POST", api(["schedules", queue, name, action]));
    return `${done} ${name}.`;
  };
  return (
    <Action label={verb}>
      <Confirm title={verb} verb={verb} run={run}>
        <p>
          The schedule <Code value={name} /> of <Code value={queue} /> {effect}
        </p>
      </Confirm>
    </Action>
  );
}

function Status({ schedule: { paused, lastError, skipped } }: { schedule: Schedule }) {
  return (
    <div>
      {paused ? (
        <Badge tone="warn">Paused</Badge>
      ) : lastError ? (
        <Badge tone="bad">Blocked</Badge>
      ) : (
        <Badge>Active</Badge>
      )}
      {skipped > 0 && <div class="muted">{plural(skipped, "run")} skipped</div>}
      {lastError && (
        <div class="wrap">
          <Text value={lastError} />
        </div>
      )}
    </div>
  );
}

const when = ({ cron, timezone, everySeconds }: Schedule) => (
  <div>
    <Code value={cron ?? `every ${inputText(everySeconds, "seconds")}`} />
    <div class="muted">{timezone}</div>
  </div>
);

const COLUMNS: Column<Schedule>[] = [
  { title: "Schedule", cell: (row) => <Text value={row.name} /> },
  { title: "Queue", cell: (row) => <QueueLink name={row.queue} /> },
  { title: "When", cell: when },
  { title: "Status", cell: (row) => <Status schedule={row} /> },
  { title: "Last run", right: true, cell: (row) => <Time value={row.lastRun?.at} /> },
  { title: "Next run", right: true, cell: (row) => <Time value={row.nextRuns[0]} /> },
];

const ACTIONS: Column<Schedule> = {
  title: "Actions",
  right: true,
  cell: (row) => (
    <div class="actions">
      <Control schedule={row} action="run" />
      <Control schedule={row} action={row.paused ? "resume" : "pause"} />
    </div>
  ),
};

export function Schedules() {
  const can = usePermissions();
  return (
    <Page title="Schedules" note="Messages that are pushed at recurring times.">
      <Filters>
        <Field label="Queue" name="queue" />
      </Filters>
      <KeyedList
        title="Recurring schedules"
        from={{ url: api(["schedules"]), field: "schedules", filter: { queue: params().queue } }}
        columns={can.write ? [...COLUMNS, ACTIONS] : COLUMNS}
        stacked
        id={(row) => [row.queue, row.name]}
        empty={<Empty title="No schedules found">Declare one in a worker, or with combctl schedules set.</Empty>}
      />
    </Page>
  );
}
