// Changes to a consumer group: seek and delete.
import { useState } from "preact/hooks";
import { api, send } from "../api/client";
import type { Group } from "../api/types";
import { Confirm } from "../components/dialog";
import { Checkbox, Field, Select, type Values } from "../components/forms";
import { Notice } from "../components/layout";
import { Code } from "../components/text";
import { groupName, plural } from "../format";
import { navigate } from "../router";
import { usePermissions } from "../session";

const TARGETS = {
  time: "A point in time",
  start: "The oldest retained message",
  end: "The end (skip the backlog)",
  offset: "An offset in one partition",
};

export const groupPath = (group: Group) => ["consumer-groups", group.name, "queues", group.queue];

export function Seek({ group, partition }: { group: Group; partition?: string }) {
  const can = usePermissions();
  const [target, setTarget] = useState("time");
  const run = async ({ partition, timestamp = new Date(0).toISOString(), offset, skip }: Values) => {
    const position = target === "end" ? { toEnd: true } : target === "offset" ? { offset } : { timestamp };
    const url = api([...groupPath(group), ...(partition ? ["partitions", partition] : []), "seek"]);
    const { partitionsUpdated = 1 } = await send<{ partitionsUpdated?: number }>("POST", url, {
      ...position,
      ...(skip && { skip: true }),
    });
    return `Moved ${groupName(group.name)} in ${plural(partitionsUpdated, "partition")}.`;
  };
  const backlog =
    group.lag === null ? "" : ` The group is ${plural(group.lag, "message")} behind in all partitions together.`;
  const consequence =
    {
      start: "Every retained message is delivered again, including those already acknowledged.",
      end: `Waiting messages are skipped and will not be delivered to this group.${backlog}`,
    }[target] ?? "Earlier messages are skipped. Later ones are delivered, including those already acknowledged.";
  return (
    <Confirm title="Seek consumer group" verb="Seek" danger run={run}>
      <p>
        Moves <Code value={groupName(group.name)} /> in <Code value={group.queue} />. Other groups are not affected.
      </p>
      <Select label="Move to" name="target" options={TARGETS} onChange={setTarget} />
      {target === "time" && (
        <Field
          label="Time"
          name="timestamp"
          type="datetime-local"
          step={1}
          required
          hint={`In your time zone, ${Intl.DateTimeFormat().resolvedOptions().timeZone}.`}
        />
      )}
      {target === "offset" && <Field label="Offset" name="offset" pattern="[0-9]+" required />}
      <Field
        label="Partition"
        name="partition"
        placeholder="All partitions"
        defaultValue={partition}
        required={target === "offset"}
      />
      {group.contract && can.reconcile && target !== "start" && (
        <Checkbox name="skip">
          Terminate the operations of skipped messages. Otherwise the contract rejects a seek over unfinished work.
        </Checkbox>
      )}
      <Notice tone="warn">{consequence} Current leases end.</Notice>
    </Confirm>
  );
}

export function DeleteGroup({ group }: { group: Group }) {
  const run = async () => {
    await send("DELETE", api(groupPath(group)));
    navigate("/consumers");
    return `Deleted ${groupName(group.name)} from ${group.queue}.`;
  };
  return (
    <Confirm title="Delete consumer group" verb="Delete" danger run={run}>
      <Notice tone="warn">
        <Code value={groupName(group.name)} /> permanently loses its position in <Code value={group.queue} />. Its next
        pop starts a new group, which can skip or repeat messages.
        {group.contract && " Its contract ends, so acks will no longer need evidence."}
      </Notice>
    </Confirm>
  );
}
