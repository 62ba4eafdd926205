// The memory budget of the node.
import { api } from "../api/client";
import { useResource } from "../api/resource";
import type { Memory } from "../api/types";
import { bytes, words } from "../format";
import { Bar, Card, Loaded, Notice } from "./layout";
import { Table, type Column } from "./table";
import { Text } from "./text";

type Part = Memory["parts"][number];

export const useMemory = () => useResource<Memory>(api(["status", "memory"]));

const memoryLimit = ({ limitBytes, limitSource }: Memory) =>
  limitBytes ? `of ${bytes(limitBytes)} (${limitSource})` : "no limit";

/** The problem, if memory is full or nearly full. */
export function memoryProblem({ rejecting, advice }: Memory) {
  if (rejecting)
    return {
      tone: "bad" as const,
      label: "Memory full",
      text: `Requests that add data are being rejected: ${advice ?? "raise memory.limit"}`,
    };
  return advice ? { tone: "warn" as const, label: "Low memory", text: `Memory is nearly full: ${advice}` } : undefined;
}

function Parts({ memory }: { memory: Memory }) {
  const problem = memoryProblem(memory);
  const parts = memory.parts.filter((part) => part.bytes).sort((a, b) => b.bytes - a.bytes);
  const columns: Column<Part>[] = [
    { title: "Part", cell: (row) => words(row.name) },
    {
      title: "Size",
      right: true,
      cell: (row) => (
        <>
          {bytes(row.bytes)} <Bar share={row.bytes / memory.accountedBytes} />
        </>
      ),
    },
  ];
  return (
    <>
      {problem && (
        <Notice tone={problem.tone}>
          <Text value={problem.text} />
        </Notice>
      )}
      <Card
        title="Memory"
        note={`${bytes(memory.anonymousBytes)} in use, ${memoryLimit(memory)}; ${bytes(memory.accountedBytes)} accounted, and ${bytes(memory.reservedBytes)} reserved for draining the backlog`}
      >
        <Table rows={parts} columns={columns} id={(row) => row.name} />
      </Card>
    </>
  );
}

export const MemoryUse = () => <Loaded from={useMemory()}>{(memory) => <Parts memory={memory} />}</Loaded>;
