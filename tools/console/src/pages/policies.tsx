// Policies: the options that they force, and the use of their quotas.
import { api } from "../api/client";
import { useResource } from "../api/resource";
import type { Policy } from "../api/types";
import { Action } from "../components/dialog";
import { Bar, Card, Empty, Facts, Loaded, Page } from "../components/layout";
import { ProblemNotices } from "../components/problems";
import { Badge, Code } from "../components/text";
import { DeletePolicy, EditPolicy } from "../dialogs/policy";
import { bytes, count, plural, visible } from "../format";
import { optionText, QUOTAS } from "../options";
import { usePermissions } from "../session";

function Quotas({ policy: { quotas, usage, shared } }: { policy: Policy }) {
  const rows = QUOTAS.flatMap(({ key, title, kind }) => {
    const [limit, used, format] = [quotas[key], usage?.[key], kind === "bytes" ? bytes : count];
    if (limit == null) return [];
    if (shared)
      return (
        <li key={key}>
          <span class="muted">{title}</span>
          <span>{format(limit)} for all its queues</span>
        </li>
      );
    return (
      <li key={key}>
        <span class="muted">{title}</span>
        <span>
          {used != null && used >= limit && <Badge tone="bad">Reached</Badge>} {format(used)} of {format(limit)}
        </span>
        <Bar share={Math.min(1, (used ?? 0) / limit)} />
      </li>
    );
  });
  return rows.length ? <ul class="quotas">{rows}</ul> : <p class="muted">No quotas.</p>;
}

function PolicyCard({ policy }: { policy: Policy }) {
  const { name, queues, priority, options, measuring, rejections, shared } = policy;
  const forced = Object.entries(options).map(([option, value]) => (
    <p>
      <Code value={`${option}: ${optionText(option, value)}`} />
    </p>
  ));
  const actions = usePermissions().policies && (
    <>
      <Action label="Edit">
        <EditPolicy policy={policy} />
      </Action>
      <Action label="Delete" kind="danger">
        <DeletePolicy policy={policy} />
      </Action>
    </>
  );
  const note = shared ? "shared with other queues, so its usage is hidden" : measuring && "measuring its usage…";
  return (
    <Card title={visible(name)} note={note} actions={actions}>
      <div class="split">
        <Facts
          of={{
            Queues: queues.map((pattern) => (
              <p>
                <Code value={pattern} />
              </p>
            )),
            "Forced options": forced.length ? forced : "None",
            Priority: priority,
            Rejected: !!rejections && plural(rejections, "request"),
          }}
        />
        <Quotas policy={policy} />
      </div>
    </Card>
  );
}

export function Policies() {
  const list = useResource<{ policies: Policy[] }>(api(["policies"]));
  const can = usePermissions();
  const create = can.policies && (
    <Action label="Create policy" kind="primary">
      <EditPolicy />
    </Action>
  );
  return (
    <Page
      title="Policies"
      note="A policy forces options and sets quotas for the queues that match its patterns."
      actions={create}
    >
      <ProblemNotices only={({ code }) => code.startsWith("quota_")} />
      <Loaded from={list}>
        {({ policies }) =>
          policies.length ? (
            policies.map((policy) => <PolicyCard key={policy.name} policy={policy} />)
          ) : (
            <Empty title={can.node ? "No policies" : "No policies apply to your queues"}>
              An administrator without a queue scope can create one.
            </Empty>
          )
        }
      </Loaded>
    </Page>
  );
}
