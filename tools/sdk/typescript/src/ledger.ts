/** The operations of one consumer group, and the steps that the daemon supports. */

import { Rejected } from "./errors.js";
import { type Page, query, type Step } from "./messages.js";
import { type Session } from "./session.js";

export class Ledger {
  /** The daemon has the steps that were added in 0.3.0. */
  isCurrent = false;

  /** `commits` is true if the effect has a confirmed step. */
  constructor(
    private readonly session: Session,
    readonly queue: string,
    readonly group: string,
    readonly commits: boolean,
  ) {}

  page(filter: Record<string, string | undefined>): Promise<Page> {
    return this.session.request(
      "GET",
      `/api/v1/operations?${query({ queue: this.queue, group: this.group, ...filter })}`,
    );
  }

  async detect(): Promise<void> {
    try {
      // An older daemon names the parameter in a warning.
      this.isCurrent = !(await this.page({ awaiting: "recheck", limit: "1" })).warnings?.length;
    } catch (error) {
      if (!(error instanceof Rejected && error.code === "cluster_upgrade_pending")) throw error;
    }
  }

  async waitForUpgrade(): Promise<void> {
    while (!this.isCurrent) {
      await this.session.sleep(10);
      await this.detect();
    }
  }

  async mayReconcile(owner: string): Promise<boolean> {
    if (!this.session.run.transport.hasToken) return true;
    type Identity = { reconcile: boolean; standalone: boolean; subject: string; owners: string[] };
    const me = await this.session.request<Identity>("GET", "/auth/me");
    return me.reconcile && (me.standalone || ["", me.subject, ...me.owners].includes(owner));
  }

  /** Makes the operation wait for the confirmed step, whatever its contract says. */
  marked(step: Step): Step {
    return this.commits ? { ...step, requireLocalCommit: true } : step;
  }
}
