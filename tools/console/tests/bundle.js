// Imports TypeScript sources into a test, which Node.js cannot do by itself.
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { build, buildSync } from "esbuild";

const TOOLS = join(import.meta.dirname, "../..");

/** Bundles a module below `tools`, and returns its exports. */
export async function importSource(path = "", plugins = /** @type {import("esbuild").Plugin[]} */ ([])) {
  const home = mkdtempSync(join(tmpdir(), "comb-console-"));
  const outfile = join(home, "module.mjs");
  try {
    const options = { entryPoints: [join(TOOLS, path)], external: ["@opentelemetry/api"], outfile, plugins };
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

/** Builds the library as its own build script does, but without installing its development dependencies. */
export async function importWorkerLibrary() {
  const thread = join(TOOLS, "sdk/typescript/src/renewal/thread.ts");
  const [program] = buildSync({ entryPoints: [thread], bundle: true, platform: "node", write: false }).outputFiles;
  /** @type {import("esbuild").Plugin} */
  const embedThread = {
    name: "thread",
    setup(build) {
      build.onResolve({ filter: /\/program\.js$/ }, ({ path }) => ({ path, namespace: "thread" }));
      build.onLoad({ filter: /./, namespace: "thread" }, () => ({
        contents: `export const PROGRAM = ${JSON.stringify(program?.text)};`,
      }));
    },
  };
  return /** @type {Library} */ (await importSource("sdk/typescript/src/index.ts", [embedThread]));
}
