/** The default retry delay of a worker, which takes precedence over that of its queue. */

import { MAX_BACKOFF_SECONDS } from "./time.js";

export const DEFAULT_BACKOFF_SECONDS = 1;

export interface QueueOptions {
  retryBackoff?: { initialMs: number; maxMs: number; multiplier: number } | null;
  retryDelay?: number;
  retryDelayEnforced?: boolean;
}

/** The option of a queue that asks for other delays than the default does. */
export function overriddenOption({ retryBackoff, retryDelay, retryDelayEnforced }: QueueOptions): string | undefined {
  if (!retryBackoff) return retryDelayEnforced && retryDelay ? "retryDelay" : undefined;
  const { initialMs, maxMs, multiplier } = retryBackoff;
  const isDefault =
    initialMs === DEFAULT_BACKOFF_SECONDS * 1000 && maxMs === MAX_BACKOFF_SECONDS * 1000 && multiplier === 2;
  return isDefault ? undefined : "retryBackoff";
}
