// What the operator on call has: the shipped alerts, and the runbook.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { eventually } from "../daemon.js";

/** @typedef {import("../daemon.js").Daemon} Daemon */

const read = (path = "") => readFileSync(join(import.meta.dirname, "../../../..", path), "utf8");
const anchorOf = (heading = "") =>
  heading
    .toLowerCase()
    .replace(/[^\w -]/g, "")
    .replaceAll(" ", "-");

/**
 * @param {string[]} candidates
 * @param {string} part
 */
function first(candidates, part) {
  const found = candidates.find((text) => text.includes(part));
  assert(found, `the runbook does not offer "${part}" here, only:\n${candidates.join("\n")}`);
  return found;
}

/** A part of the runbook. Asking for anything that it does not say fails the test. */
export class Passage {
  constructor(text = "") {
    this.text = text;
  }

  static section(anchor = "") {
    const text = read("docs/RUNBOOKS.md")
      .split(/^#+ /m)
      .find((text) => anchorOf(text.split("\n")[0]) === anchor);
    assert(text, `the runbook has no section ${anchor}`);
    return new Passage(text);
  }

  /** The table row whose first cell has this finding. */
  row(finding = "") {
    const cell = first(this.text.match(/^ *\|[^|]+\|/gm) ?? [], finding);
    return new Passage(first(this.text.split("\n"), cell));
  }

  /** The section behind the first link that contains this text. */
  follow(text = "") {
    return Passage.section(first(this.text.match(/\[[^\]]+\]\(#[\w-]+/g) ?? [], text).split("#")[1]);
  }

  /** The first quoted command or shell block that contains this text. */
  command(part = "") {
    const quoted = [...this.text.matchAll(/```sh\n([^`]+)```|`(combctl [^`]+)`/g)];
    return first(
      quoted.map(([, block, inline]) => block ?? inline ?? ""),
      part,
    );
  }

  /** The label of a control in the console, which the runbook prints in bold. */
  control(label = "") {
    return first(this.text.match(/\*\*[^*]+\*\*/g) ?? [], `**${label}**`).slice(2, -2);
  }
}

/**
 * The runbook anchors of the alerts on `queen_problems` that select a series with this code now.
 * It does not wait for their `for` periods, which `tools/monitoring/check.sh` tests with Prometheus.
 * @param {Daemon} daemon
 * @param {string} code
 */
async function firing(daemon, code) {
  const metrics = await daemon.call("/metrics/prometheus");
  const series = new RegExp(`^queen_problems\\{.*code="${code}".*\\} [1-9]`, "m").exec(metrics)?.[0];
  if (!series) return [];
  return read("tools/monitoring/alerts.yml")
    .split("- alert: ")
    .flatMap((rule) => {
      const selector = /queen_problems\{([^}]+)\} > 0\n/.exec(rule)?.[1];
      const selects =
        selector &&
        [...selector.matchAll(/(\w+)([=!])[=~]?"([^"]*)"/g)].every(
          ([, label, sign, pattern]) => new RegExp(`\\b${label}="(${pattern})"`).test(series) === (sign === "="),
        );
      return (selects && /RUNBOOKS\.md#(\S+)/.exec(rule)?.[1]) || [];
    });
}

/**
 * Waits for an alert about a problem, and opens the section to which it leads.
 * @param {Daemon} daemon
 * @param {string} code
 */
export async function alerted(daemon, code) {
  const anchor = await eventually(`an alert for ${code}`, async () => (await firing(daemon, code))[0]);
  const section = Passage.section(anchor);
  return anchor === "problems" ? section.row(`\`${code}\``).follow() : section;
}

/**
 * @param {Daemon} daemon
 * @param {string} code
 */
export const resolved = (daemon, code) =>
  eventually(`the end of ${code}`, async () => !(await firing(daemon, code)).length);
