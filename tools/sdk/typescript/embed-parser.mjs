// Copies http-parser-js into the package as an ES module. Its settings are global, so the library cannot share a copy
// with the application.

import { readFileSync } from "node:fs";
import { buildSync } from "esbuild";

buildSync({
  stdin: { contents: 'export { HTTPParser } from "http-parser-js";', resolveDir: "." },
  banner: { js: `/*! http-parser-js\n\n${readFileSync("node_modules/http-parser-js/LICENSE.md", "utf8")}*/` },
  bundle: true,
  format: "esm",
  outfile: "dist/parser.js",
});
