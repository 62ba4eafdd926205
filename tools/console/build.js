// Bundles the console into the files that combd embeds. With --check, verifies that those files are current.
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { build } from "esbuild";

const root = import.meta.dirname;
const outdir = join(root, "../../src/server/http/routes/console/assets");
const LICENSES = { preact: "LICENSE", uplot: "LICENSE", "jsonc-parser": "LICENSE.md" };
const banner = "/* Generated from tools/console; do not edit. Third-party licences: /assets/licenses.txt */";

const { outputFiles } = await build({
  absWorkingDir: root,
  entryPoints: { console: "src/main.tsx", index: "src/index.html", icon: "src/icon.svg" },
  loader: { ".html": "copy", ".svg": "copy" },
  banner: { js: banner, css: banner },
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome123", "firefox120", "safari17.5"],
  outdir,
  write: false,
});
const notices = Object.entries(LICENSES).map(
  ([name, file]) =>
    `${name}\n\n${readFileSync(join(root, "node_modules", name, file), "utf8")
      .replaceAll("\r", "")
      .trim()}\n`,
);

mkdirSync(outdir, { recursive: true });
for (const { path, text } of [...outputFiles, { path: join(outdir, "licenses.txt"), text: notices.join("\n\n") }]) {
  if (!process.argv.includes("--check")) {
    writeFileSync(path, text);
  } else if (readFileSync(path, "utf8") !== text) {
    console.error(`${basename(path)} is out of date; run "npm run build" in tools/console and commit the result`);
    process.exitCode = 1;
  }
}
