// Changes to a policy. Saving shows the effect on existing queues first.
import { api, see, send, type Seen } from "../api/client";
import type { Expiring, Policy } from "../api/types";
import { Confirm } from "../components/dialog";
import { Field, type Values } from "../components/forms";
import { Notice } from "../components/layout";
import { OptionFields } from "../components/options";
import { Code, Text } from "../components/text";
import { count, plural } from "../format";
import { changedOptions, inputNumber, inputText, inputValue, QUOTAS } from "../options";
import { ConfirmSeen } from "./seen";

interface Effect {
  created: boolean;
  queuesChanged: number;
  retentionChanged: number;
  expiring: Expiring;
  warnings: string[];
}

export const expiry = ({ messages, unread, complete }: Expiring) =>
  `It permanently deletes ${complete ? "" : "at least "}${plural(messages, "message")} now${messages ? `, ${count(unread)} of them unread` : ""}. Others follow as they reach the limit.`;

function EffectNotice({ action, effect }: { action: string; effect: Effect }) {
  const { queuesChanged, retentionChanged, expiring, warnings } = effect;
  return (
    <Notice tone={retentionChanged || warnings.length ? "warn" : "info"}>
      <p>
        {action} changes the options of {plural(queuesChanged, "existing queue")}.
        {retentionChanged > 0 && ` Retention changes in ${count(retentionChanged)} of them. ${expiry(expiring)}`}
      </p>
      {warnings.map((warning) => (
        <p>
          <Text value={warning} />
        </p>
      ))}
    </Notice>
  );
}

const definition = ({ queues, priority, options, quotas }: Policy) =>
  JSON.stringify([queues, priority, options, quotas]);

function requestBody(values: Values, policy?: Policy) {
  const options = { ...policy?.options, ...changedOptions(policy?.options ?? {}, values) };
  return {
    queues: values.queues
      ?.split("\n")
      .map((line) => line.trim())
      .filter(Boolean),
    priority: inputNumber("Priority", values.priority) ?? 0,
    options: Object.fromEntries(Object.entries(options).filter(([, value]) => value !== null)),
    quotas: Object.fromEntries(QUOTAS.map(({ key }) => [key, inputValue(values[`quota.${key}`])])),
  };
}

/** An edit has the revision from when its dialog opened, and a new policy that of its review. */
async function review(values: Values, seen?: Seen<Policy>) {
  const name = seen?.value.name ?? values.name?.trim() ?? "";
  if (!name) throw new Error("The policy needs a name.");
  const body = requestBody(values, seen?.value);
  const preview = await see<Effect>(api(["policies", name], { dryRun: true }), "PUT", body);
  if (!seen && !preview.value.created)
    throw new Error(`The policy ${name} already exists. Edit it, or choose another name.`);
  const apply = async () => {
    await send("PUT", api(["policies", name]), body, (seen ?? preview).revision);
    return `Saved policy ${name}.`;
  };
  return { summary: <EffectNotice action="Saving" effect={preview.value} />, verb: "Save", apply };
}

export const EditPolicy = ({ policy }: { policy?: Policy }) =>
  policy ? (
    <ConfirmSeen
      title="Edit policy"
      verb="Review"
      read={() => see<Policy>(api(["policies", policy.name]))}
      run={review}
    >
      {(current) => <PolicyFields policy={current} />}
    </ConfirmSeen>
  ) : (
    <Confirm title="Create policy" verb="Review" run={review}>
      <PolicyFields />
    </Confirm>
  );

function PolicyFields({ policy }: { policy?: Policy }) {
  return (
    <>
      <div class="field-grid">
        <Field label="Name" name="name" required={!policy} disabled={!!policy} defaultValue={policy?.name} />
        <Field
          label="Priority"
          name="priority"
          placeholder="0"
          defaultValue={inputText(policy?.priority)}
          hint="Decides between policies that force one option"
        />
      </div>
      <label class="field">
        Queue patterns, one per line
        <textarea
          name="queues"
          rows={2}
          required
          spellcheck={false}
          placeholder="billing.*"
          defaultValue={policy?.queues.join("\n")}
        />
      </label>
      <p class="muted">
        Write times as 30s, 5m or 7d, and sizes as 10GiB. Clients cannot override an option that is set here.
      </p>
      <fieldset class="field-grid">
        <legend>Quotas, for all matching queues together</legend>
        {QUOTAS.map(({ key, title, kind }) => (
          <Field
            label={title}
            name={`quota.${key}`}
            placeholder="Unlimited"
            defaultValue={inputText(policy?.quotas[key], kind)}
          />
        ))}
      </fieldset>
      <OptionFields values={policy?.options ?? {}} unset="Not forced" sections={["Storage", "Delivery", "Failures"]} />
    </>
  );
}

export function DeletePolicy({ policy }: { policy: Policy }) {
  const { name } = policy;
  const read = async () => {
    const { value: current, revision } = await see<Policy>(api(["policies", name]));
    const { value: effect } = await see<Effect>(api(["policies", name], { dryRun: true }), "DELETE");
    return { value: { current, effect }, revision };
  };
  const run = async (_: Values, { revision }: Seen<unknown>) => {
    await send("DELETE", api(["policies", name]), undefined, revision);
    return `Deleted policy ${name}.`;
  };
  return (
    <ConfirmSeen
      title="Delete policy"
      verb="Delete"
      danger
      read={read}
      isShown={({ current }) => definition(current) === definition(policy)}
      run={run}
    >
      {({ effect }) => (
        <>
          <Notice tone="warn">
            The quotas of <Code value={name} /> end. Its queues get their own options back, unless another policy forces
            them.
          </Notice>
          <EffectNotice action="Deleting" effect={effect} />
        </>
      )}
    </ConfirmSeen>
  );
}
