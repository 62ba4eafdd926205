// The holders of locks and semaphores.
import { api, send } from "../api/client";
import { Action, Confirm } from "../components/dialog";
import { Field, Filters } from "../components/forms";
import { KeyedList } from "../components/keyed";
import { Empty, Notice, Page } from "../components/layout";
import type { Column } from "../components/table";
import { Code, Text, Time } from "../components/text";
import { params } from "../router";
import { usePermissions } from "../session";

interface Permit {
  name: string;
  slot: number;
  owner: string | null;
  token: number;
  since: string;
  expiresAt: string | null;
}

async function call<T>(operation: object) {
  return (await send<{ results: [T] }>("POST", api(["locks"]), { operations: [operation] })).results[0];
}

function Release({ permit: { name, slot, owner, since } }: { permit: Permit }) {
  const run = async () => {
    // A renewal changes the token but not `since`, which therefore identifies the holder that the user saw.
    const { holders } = await call<{ holders: Omit<Permit, "name">[] }>({ op: "get", name });
    const token = holders.find((now) => now.slot === slot && now.owner === owner && now.since === since)?.token;
    if (!token) throw new Error("This holder no longer has the lock, so nothing was changed.");
    const { released } = await call<{ released: boolean }>({ op: "release", name, slot, token });
    if (!released) throw new Error("The lock changed during the request. Try again.");
    return `Released ${name}.`;
  };
  return (
    <Confirm title="Release lock" verb="Release" danger run={run}>
      <p>
        This takes slot {slot} of <Code value={name} /> from {owner ? <Code value={owner} /> : "its holder"}.
      </p>
      <Notice tone="warn">
        The holder may keep working until its next renewal. Its guarded transactions fail, but other effects can overlap
        with those of the next holder.
      </Notice>
    </Confirm>
  );
}

const COLUMNS: Column<Permit>[] = [
  { title: "Lock", cell: (row) => <Text value={row.name} /> },
  { title: "Slot", right: true, cell: (row) => row.slot },
  { title: "Owner", cell: (row) => <Text value={row.owner} /> },
  { title: "Fencing token", right: true, cell: (row) => <code>{row.token}</code> },
  { title: "Held since", right: true, cell: (row) => <Time value={row.since} /> },
  { title: "Expires", right: true, cell: (row) => <Time value={row.expiresAt} /> },
];

const ACTION: Column<Permit> = {
  title: "Action",
  right: true,
  cell: (row) => (
    <Action label="Release">
      <Release permit={row} />
    </Action>
  ),
};

export function Locks() {
  const can = usePermissions();
  return (
    <Page title="Locks" note="A lock has one slot; a semaphore has one for each permit.">
      <Filters>
        <Field label="Name starts with" name="prefix" />
      </Filters>
      <KeyedList
        title="Current holders"
        from={{ url: api(["locks"]), field: "permits", filter: { prefix: params().prefix } }}
        columns={can.write ? [...COLUMNS, ACTION] : COLUMNS}
        id={(row) => [row.name, row.slot]}
        empty={<Empty title="No held locks found">A lock is listed until it is released or expires.</Empty>}
      />
    </Page>
  );
}
