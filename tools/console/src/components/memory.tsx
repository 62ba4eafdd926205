// The memory budget of the node.
import { api } from "../api/client";
import { useResource } from "../api/resource";
import type { Memory } from "../api/types";
import { bytes, words } from "../format";
import { Bar, Card, Loaded } from "./layout";
import { Table, type Column } from "./table";

type Part = Memory["parts"][number];

const useMemory = () => useResource<Memory>(api(["status", "memory"]));

const memoryLimit = ({ limitBytes, limitSource }: Memory) =>
  limitBytes ? `of ${bytes(limitBytes)} (${limitSource})` : "no limit";

function Parts({ memory }: { memory: Memory }) {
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
    <Card
      title="Memory"
      note={`${bytes(memory.anonymousBytes)} in use, ${memoryLimit(memory)}; ${bytes(memory.accountedBytes)} accounted, and ${bytes(memory.reservedBytes)} reserved for draining the backlog`}
    >
      <Table rows={parts} columns={columns} id={(row) => row.name} />
    </Card>
  );
}

export const MemoryUse = () => <Loaded from={useMemory()}>{(memory) => <Parts memory={memory} />}</Loaded>;
