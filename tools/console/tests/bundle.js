// Imports TypeScript sources into a test, which Node.js cannot do by itself.
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { build } from "esbuild";

const TOOLS = join(import.meta.dirname, "../..");

/** Bundles a module below `tools`, and returns its exports. */
export async function importSource(path = "") {
  const home = mkdtempSync(join(tmpdir(), "comb-console-"));
  const outfile = join(home, "module.mjs");
  try {
    const options = { entryPoints: [join(TOOLS, path)], outfile };
    await build({ ...options, bundle: true, platform: "node", format: "esm", mainFields: ["module", "main"] });
    const exports = /** @type {unknown} */ (await import(outfile));
    return exports;
  } finally {
    rmSync(home, { recursive: true });
  }
}

/**
 * The part of the TypeScript worker library that the tests use.
 * @typedef {object} Library
 * @property {new (client: object) => {effect(queue: string, options: object): void, run(options: object): Promise<void>}} Worker
 */

/** Imports the library that check.sh has built. */
export async function importWorkerLibrary() {
  const exports = /** @type {unknown} */ (await import(join(TOOLS, "sdk/typescript/dist/index.js")));
  return /** @type {Library} */ (exports);
}
