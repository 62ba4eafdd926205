// Contact with the daemon: whether it responds, and what time it has. The browser's clock is never shown.

const PROBE_INTERVAL_MS = 2000;
const PROBE_TIMEOUT_MS = 3000;

export const contact = {
  /** The latest probe got no response. */
  isLost: false,
  /** How often contact was lost or regained, or the daemon changed its phase. */
  changes: 0,
  /** How many of those changes left it anything but ready, such as the loss of its leader. */
  outages: 0,
  /** The daemon's time in its latest response. */
  time: new Date(),
};

export function noteResponse({ headers }: Response) {
  const time = new Date(headers.get("date") ?? "");
  if (!isNaN(+time)) contact.time = time;
}

/**
 * Returns a function that gives the milliseconds since this call. The monotonic clock can stop while the computer
 * sleeps, and the wall clock can be set back, so the one that has advanced more counts.
 */
export function stopwatch() {
  const [monotonic, wall] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - monotonic, Date.now() - wall);
}

/** The daemon's phase, or null if it cannot be reached. A proxy that hides the route is no sign of an outage. */
async function probe(): Promise<string | null> {
  try {
    const response = await fetch("/health", { signal: AbortSignal.timeout(PROBE_TIMEOUT_MS), cache: "no-store" });
    const { phase } = (await response.json().catch(() => ({}))) as { phase?: string };
    return phase ?? (response.status < 500 ? "ready" : null);
  } catch {
    return null;
  }
}

/** Probes while the tab is visible. Refresh does not restart a probe, so it cannot postpone the timeout. */
async function watch() {
  for (let known: string | null = "ready"; ;) {
    await new Promise((resolve) => setTimeout(resolve, PROBE_INTERVAL_MS));
    const phase: string | null = document.hidden ? known : await probe();
    if (phase === known) continue;
    known = phase;
    contact.isLost = phase === null;
    contact.changes++;
    if (phase !== "ready") contact.outages++;
    pulse();
  }
}

/** Has every panel check whether its data is old, and whether a load is due. */
const pulse = () => dispatchEvent(new Event("pulse"));

setInterval(pulse, 500);
document.addEventListener("visibilitychange", pulse);
void watch();
