// Finds out whether a list has another page. A cursor from the daemon only says that something is left to examine,
// which may have expired or may not match the filter.

/** After this time, the user decides whether a scan continues. */
export const SCAN_MS = 500;

type Cursor = string | null | undefined;

export interface NextPage {
  after: string;
  /** False if the time ran out before a row was found. */
  hasRows: boolean;
}

/** Skips empty pages, and returns null if only those are left. `peek` reads at most one row after a cursor. */
export async function findNextPage(
  after: Cursor,
  peek: (after: string) => Promise<{ found: boolean; next: Cursor }>,
): Promise<NextPage | null> {
  const deadline = performance.now() + SCAN_MS;
  while (after) {
    if (performance.now() > deadline) return { after, hasRows: false };
    const { found, next } = await peek(after);
    if (found) return { after, hasRows: true };
    after = next;
  }
  return null;
}
