// Runs after tsc, and stores the program of the renewal thread as a string. An application's bundler would lose a file.

import { rmSync, writeFileSync } from "node:fs";
import { buildSync } from "esbuild";

const entry = "dist/renewal/thread.js";
const { outputFiles } = buildSync({ entryPoints: [entry], bundle: true, platform: "node", write: false });
writeFileSync("dist/renewal/program.js", `export const PROGRAM = ${JSON.stringify(outputFiles[0].text)};\n`);
rmSync(entry);
