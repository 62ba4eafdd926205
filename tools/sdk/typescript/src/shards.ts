/** Which shard owns a name. The results must equal those of the daemon's src/shards.rs. */

const SLOTS = 1024;

export interface ShardMap {
  deployment: string;
  version: number;
  shards: { id: string; urls: string[] }[];
  rules: { prefix: string; shards: number[]; autoPartitions?: boolean }[];
}

/** Undefined while the deployment is not known to have shards. */
export type KnownMap = ShardMap | undefined;

type Addressed = { queue: string; partition?: string; transactionId: string };

export function tag(name: string): string | undefined {
  const start = name.indexOf("{") + 1;
  const end = start && name.indexOf("}", start);
  return end > start ? name.slice(start, end) : undefined;
}

export function routingKey(name: string): string {
  return tag(name) ?? name;
}

/** By CRC-32, which `node:zlib` has only from Node 20.15 on. */
export function slot(key: string): number {
  let crc = -1;
  for (const byte of Buffer.from(key)) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (0xedb88320 & -(crc & 1));
  }
  return (~crc >>> 0) % SLOTS;
}

function ruleFor(map: KnownMap, name: string) {
  return map?.rules.find(({ prefix }) => name.startsWith(prefix));
}

export function shardsOf(map: KnownMap, queue: string): number[] {
  return ruleFor(map, queue)?.shards ?? [0];
}

/** The shards that can hold data. */
export function shardsInUse(map: KnownMap): number[] {
  return [...new Set([0, ...(map?.rules ?? []).flatMap(({ shards }) => shards)])];
}

/** The URLs by shard. A removed shard keeps its position in the map, but must not be contacted. */
export function presentShards(map: KnownMap): Map<number, string[]> {
  return new Map(map?.shards.flatMap(({ urls }, shard) => (isPresent(map, shard) ? [[shard, urls]] : [])));
}

export function isPresent(map: KnownMap, shard: number): boolean {
  return map?.shards[shard]?.id.startsWith("removed-") === false;
}

export function isSpread(map: KnownMap, queue: string): boolean {
  return shardsOf(map, queue).length > 1;
}

export function ownerOfKey(map: KnownMap, queue: string, key: string): number {
  const shards = shardsOf(map, queue);
  return shards[shards.length > 1 ? slot(key) % shards.length : 0]!;
}

function isKeyless(partition = ""): boolean {
  return /^(Default(-|$)|$)/.test(partition);
}

/** Whether the transaction id selects the shard of this message. */
export function isRoutedById(map: KnownMap, { queue, partition }: Addressed): boolean {
  return Boolean(ruleFor(map, queue)?.autoPartitions) && isKeyless(partition);
}

function messageKey(map: KnownMap, message: Addressed): string {
  if (isRoutedById(map, message)) return routingKey(message.transactionId);
  return isKeyless(message.partition) ? "Default" : routingKey(message.partition!);
}

export function ownerOfMessage(map: KnownMap, message: Addressed): number {
  return map ? ownerOfKey(map, message.queue, messageKey(map, message)) : 0;
}

/** A generated id, with the message's routing key as its tag if a contract would need that. */
export function taggedId(map: KnownMap, message: Addressed): string {
  const id = message.transactionId;
  if (!isSpread(map, message.queue)) return id;
  const key = messageKey(map, message);
  return key === routingKey(id) || key.includes("}") ? id : `{${key}}${id}`;
}

/** The shard that issued a partition id. The daemon rejects an invalid id. */
export function shardOfId(partitionId: string): number {
  return /^\d+$/.test(partitionId) ? Number(BigInt(partitionId) >> 48n) : 0;
}
