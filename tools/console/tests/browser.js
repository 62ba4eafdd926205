// Headless Chromium, shared by the tests and the benchmark.
import { existsSync } from "node:fs";
import { delimiter, resolve } from "node:path";
import { chromium } from "playwright-core";

export function launch() {
  const candidates = (process.env.PATH ?? "")
    .split(delimiter)
    .map((directory) => resolve(directory, process.env.CHROMIUM ?? "chromium"));
  const executablePath = candidates.find(existsSync);
  if (!executablePath) throw new Error("Chromium was not found; install it, or set CHROMIUM to its path");
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
}

/**
 * Waits until every panel shows data or an error.
 * @param {import("playwright-core").Page} page
 */
export const loaded = (page) =>
  page.evaluate(async () => {
    const deadline = performance.now() + 60_000;
    while (!document.querySelector("h1") || document.querySelector("[aria-busy]")) {
      if (performance.now() > deadline) throw new Error(`${location.href} did not load`);
      await new Promise(requestAnimationFrame);
    }
    return performance.now();
  });
