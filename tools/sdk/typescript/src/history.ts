/** Warns when a new consumer group is about to repeat the messages that another group has finished. */

import { segment } from "./checks.js";
import { CombError } from "./errors.js";
import { show } from "./log.js";
import { DEFAULT_GROUP, query } from "./messages.js";
import type { Session } from "./session.js";

type Listed = { name: string; queueName: string; state: string; totalLag: number };

const label = (group: string) => (group === DEFAULT_GROUP ? "the default group" : `the group ${show(group)}`);

/** Runs before the group's first pop. No request is resent, because a warning must not keep a worker waiting. */
export async function warnOfHistory(session: Session, queue: string, name = ""): Promise<void> {
  const group = name || DEFAULT_GROUP;
  const limits = { ...session.target, retryFor: 0, signal: session.signal };
  const read = <T>(path: string) => session.run.transport.request<T>("GET", `/api/v1/${path}`, undefined, limits);
  try {
    // This spares most starts the listing, which is expensive.
    const status = `consumer-groups/${segment(group)}/queues/${segment(queue)}/limits`;
    if ((await read<{ lastPopAt?: string | null }>(status)).lastPopAt) return;
    const { pending } = await read<{ pending: number }>(`resources/queues/${segment(queue)}/depth?${query({ group })}`);
    if (!pending) return;
    const groups = (await read<Listed[]>("consumer-groups")).filter(
      (row) => row.queueName === queue && row.state !== "Dead",
    );
    const [furthest] = groups.sort((one, other) => one.totalLag - other.totalLag);
    if (!furthest || furthest.totalLag >= pending || groups.some((row) => row.name === group)) return;
    session.log.warn(
      `WARNING: ${label(group)} is new in ${show(queue)}, and will handle ${pending - furthest.totalLag} message(s) ` +
        `that ${label(furthest.name)} has already finished. This begins at once; ` +
        "`combctl groups seek` can skip those that remain. To change a group without repeats, run " +
        "`combctl groups rename` before you deploy, or, for the default group, let it finish the queue and set " +
        "start to 'new'. Set start to 'all' to handle them without this warning",
    );
  } catch (error) {
    if (!(error instanceof CombError)) throw error;
  }
}
