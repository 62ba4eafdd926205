// Copies undici's client into the package as an ES module. As a dependency, undici would fail in an application that is
// bundled as an ES module, and its entry point would replace the dispatcher of the application's `fetch`.

import { readFileSync } from "node:fs";
import { buildSync } from "esbuild";

const contents = `
export { default as Client } from "undici/lib/dispatcher/client.js";
export { default as buildConnector } from "undici/lib/core/connect.js";`;
// It requires only built-in modules, so any path will do. A CommonJS bundle has no `import.meta.url`.
const banner = `/*! undici\n\n${readFileSync("node_modules/undici/LICENSE", "utf8")}*/
import { createRequire } from "node:module";
const require = createRequire(process.execPath);`;
buildSync({
  stdin: { contents, resolveDir: "." },
  banner: { js: banner },
  bundle: true,
  platform: "node",
  format: "esm",
  outfile: "dist/undici.js",
});
