// The daemon's list of problems, which the header and the pages share.
import { createContext } from "preact";
import { useContext } from "preact/hooks";
import { api } from "./client";
import { useResource, type Resource } from "./resource";
import type { Problem, ProblemList } from "./types";

const SEVERITIES = ["critical", "warning", "info"];

export const problemKey = ({ code, member, queue, group, partition, subject }: Problem) =>
  JSON.stringify([code, member, queue, group, partition, subject]);

/** Merges the lists of the leader, which checks the queues, and of this node, which responds even without a leader. */
export function useProblemList(): Resource<ProblemList> {
  const node = useResource<ProblemList>(api(["status", "problems"]));
  const leader = useResource<ProblemList>(api(["problems"]));
  if (!node.data) return node;
  // An old list of the leader must not pass as part of a current one.
  const lists = leader.data && (!leader.isOld || node.isOld) ? [node.data, leader.data] : [node.data];
  const unique = new Map(lists.flatMap((list) => list.problems).map((problem) => [problemKey(problem), problem]));
  const data = {
    problems: [...unique.values()].sort((a, b) => SEVERITIES.indexOf(a.severity) - SEVERITIES.indexOf(b.severity)),
    omitted: Math.max(...lists.map((list) => list.omitted)),
    queuesChecked: lists.some((list) => list.queuesChecked),
  };
  return { ...node, data };
}

export const Problems = createContext<Resource<ProblemList>>({});
export const useProblems = () => useContext(Problems);
