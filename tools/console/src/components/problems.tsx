// Problems as a list, as notices on the page that they concern, and as a count. The daemon decides what is a problem.
import { problemKey, useProblems } from "../api/problems";
import type { Problem } from "../api/types";
import { plural, sentence, words } from "../format";
import { links } from "../router";
import { usePermissions } from "../session";
import { destination } from "./destinations";
import { Notice } from "./layout";
import { Badge, Text } from "./text";

const TONES = { critical: "bad", warning: "warn", info: "info" } as const;
const MAX_NOTICES = 3;

/** These affect all traffic, so every page shows them. */
export const isOutage = ({ code }: Problem) => ["not_ready", "storage_stalled", "disk_full"].includes(code);

/** Text in which `backticks` mark commands. */
const Prose = ({ text }: { text: string }) => (
  <>
    {sentence(text)
      .split(/`([^`]+)`/)
      .map(
        (part, index) =>
          part &&
          (index % 2 ? (
            <code>
              <Text value={part} />
            </code>
          ) : (
            <Text value={part} />
          )),
      )}
  </>
);

const Description = ({ problem }: { problem: Problem }) => (
  <div class="problem">
    <p>
      <Text value={sentence(problem.cause)} />
    </p>
    <p class="muted">
      <Prose text={problem.remedy} />
    </p>
    <small>
      {words(problem.severity)}
      {problem.member != null && ` · member ${problem.member}`} · <a href={links.runbook(problem.runbook)}>Runbook</a>
    </small>
  </div>
);

export function ProblemRow({ problem }: { problem: Problem }) {
  const { label, href } = destination(problem, usePermissions().node) ?? {};
  return (
    <li>
      <Badge tone={TONES[problem.severity]}>{words(problem.code)}</Badge>
      <Description problem={problem} />
      {href && <a href={href}>{label} →</a>}
    </li>
  );
}

export function ProblemNotices({ only }: { only: (problem: Problem) => boolean }) {
  const { data, isOld } = useProblems();
  const problems = (!isOld && data?.problems.filter(only)) || [];
  return (
    <>
      {problems.slice(0, MAX_NOTICES).map((problem) => (
        <Notice key={problemKey(problem)} tone={TONES[problem.severity]}>
          <Description problem={problem} />
        </Notice>
      ))}
      {problems.length > MAX_NOTICES && <a href="/">{plural(problems.length - MAX_NOTICES, "more problem")} →</a>}
    </>
  );
}

/** Green only if everything was checked recently and nothing is wrong. */
export function ProblemCount() {
  const { data, error, isOld } = useProblems();
  const total = (severity: string) => data?.problems.filter((problem) => problem.severity === severity).length ?? 0;
  const [critical, warnings] = [total("critical"), total("warning")];
  return (
    <a class="actions health" href="/" title="Problems">
      {error ? (
        <Badge tone="bad">{error.status ? "Health unknown" : "Unreachable"}</Badge>
      ) : isOld ? (
        <Badge>Health unknown</Badge>
      ) : critical || warnings ? (
        <>
          {critical > 0 && <Badge tone="bad">{critical} critical</Badge>}
          {warnings > 0 && <Badge tone="warn">{plural(warnings, "warning")}</Badge>}
        </>
      ) : data?.queuesChecked ? (
        <Badge tone="good">Healthy</Badge>
      ) : (
        <Badge>Checking…</Badge>
      )}
    </a>
  );
}
