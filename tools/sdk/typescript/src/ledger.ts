/** The operations of one consumer group, and the marks on their steps. */

import { segment } from "./checks.js";
import { Rejected } from "./errors.js";
import { type Message, type Operation, type Page, parseMessages, type Pop, query, type Step } from "./messages.js";
import { type Session } from "./session.js";

export class Ledger {
  /** `commits` and `concludes` are true if the effect has a confirmed and a failed step. */
  constructor(
    private readonly session: Session,
    readonly queue: string,
    readonly group: string,
    readonly commits: boolean,
    readonly concludes: boolean,
  ) {}

  page(filter: Record<string, string | undefined>): Promise<Page> {
    const { session, queue, group } = this;
    return session.request("GET", `/api/v1/operations?${query({ queue, group, ...filter })}`);
  }

  /** Reads a message of the operation without a lease, unless the daemon retains none. */
  async message({ id }: Operation): Promise<Message | undefined> {
    type Link = { partitionId: string; transactionId: string; messageId: string };
    const read = <T>(path: string) =>
      this.session.request<T>("GET", `/api/v1/${path}`).catch((error: unknown) => {
        if (error instanceof Rejected) return undefined;
        throw error;
      });
    const operation = await read<Operation & { messages?: Link[] }>(`operations/${id}`);
    for (const link of operation?.messages ?? []) {
      const stored = await read<NonNullable<Pop>["messages"][0]>(
        `messages/${link.partitionId}/${segment(link.transactionId)}`,
      );
      // A later message can have the same transaction id.
      if (stored?.id !== link.messageId) continue;
      const message = { ...stored, consumerGroup: this.group, leaseId: "", deliveryAttempt: 1, operation };
      return parseMessages({ messages: [message] }, this.queue)[0];
    }
    return undefined;
  }

  /** Makes the operation wait for the confirmed and failed steps, whatever its contract says. */
  marked(step: Step): Step {
    if (this.commits && !["deny", "postpone"].includes(step.step)) step = { ...step, requireLocalCommit: true };
    const mayFail = ["attempt", "deny", "postpone", "lookup"].includes(step.step);
    return this.concludes && mayFail ? { ...step, requireFailureStep: true } : step;
  }
}
