// Changes to a consumer group: seek and delete.
import { useState } from "preact/hooks";
import { api, get, see, send, type Seen } from "../api/client";
import type { Group, GroupStatus, QueueDetail } from "../api/types";
import { Confirm } from "../components/dialog";
import { Checkbox, Field, Select, type Values } from "../components/forms";
import { Notice } from "../components/layout";
import { Code } from "../components/text";
import { groupName, plural } from "../format";
import { navigate } from "../router";
import { usePermissions } from "../session";
import { ConfirmSeen } from "./seen";

const TARGETS = {
  time: "A point in time",
  start: "The oldest retained message",
  end: "The end (skip the backlog)",
  offset: "An offset in one partition",
};

export const groupPath = (group: Group) => ["consumer-groups", group.name, "queues", group.queue];

export const seeGroup = (group: Group) => see<GroupStatus>(api([...groupPath(group), "limits"]));

interface SeekPreview {
  partitions: number;
  skipped: number;
  redelivered: number;
  now: string;
}

export function Seek({ group, partition }: { group: Group; partition?: string }) {
  const can = usePermissions();
  const [target, setTarget] = useState("time");
  const run = async ({ partition, timestamp = new Date(0).toISOString(), offset, skip }: Values) => {
    const path = [...groupPath(group), ...(partition ? ["partitions", partition] : []), "seek"];
    const dryRun = (body: object) => see<SeekPreview>(api(path, { dryRun: true }), "POST", body);
    // The end becomes the daemon's present time, so that messages which arrive after the preview are not skipped.
    if (target === "end") timestamp = (await dryRun({ toEnd: true })).value.now;
    const body = { ...(target === "offset" ? { offset } : { timestamp }), ...(skip && { skip: true }) };
    const { value, revision } = await dryRun(body);
    const summary = (
      <Notice tone="warn">
        This skips <strong>{plural(value.skipped, "unread message")}</strong>, and delivers{" "}
        <strong>{plural(value.redelivered, "message")}</strong> again, in {plural(value.partitions, "partition")}.
      </Notice>
    );
    const apply = async () => {
      const { partitionsUpdated = 1 } = await send<{ partitionsUpdated?: number }>("POST", api(path), body, revision);
      return `Moved ${groupName(group.name)} in ${plural(partitionsUpdated, "partition")}.`;
    };
    return { summary, verb: "Seek", apply };
  };
  const consequence =
    {
      start: "Every retained message is delivered again, including those already acknowledged.",
      end: "The messages that wait at the time of the preview are skipped, and are not delivered to this group.",
    }[target] ?? "Earlier messages are skipped. Later ones are delivered, including those already acknowledged.";
  return (
    <Confirm title="Seek consumer group" verb="Preview" danger run={run}>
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
      <p class="muted">{consequence} Current leases end.</p>
    </Confirm>
  );
}

export function DeleteGroup({ group }: { group: Group }) {
  const read = async () => {
    const { revision } = await seeGroup(group);
    const { groups } = await get<QueueDetail>(api(["console", "queue"], { queue: group.queue, group: group.name }));
    return { value: groups[0] ?? group, revision };
  };
  const run = async (_: Values, { revision }: Seen<unknown>) => {
    await send("DELETE", api(groupPath(group)), undefined, revision);
    navigate("/consumers");
    return `Deleted ${groupName(group.name)} from ${group.queue}.`;
  };
  return (
    <ConfirmSeen title="Delete consumer group" verb="Delete" danger read={read} run={run}>
      {({ contract }) => (
        <Notice tone="warn">
          <Code value={groupName(group.name)} /> permanently loses its position in <Code value={group.queue} />. Its
          next pop starts a new group, which can skip or repeat messages.
          {contract && " Its contract ends, so acks will no longer need evidence."}
        </Notice>
      )}
    </ConfirmSeen>
  );
}
