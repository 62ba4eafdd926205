// The browser of benches/run.py console. Opens each URL on standard input with an empty cache, prints how long it took,
// and leaves it open. An empty line closes the page.
import { createInterface } from "node:readline";
import { launch, loaded } from "./browser.js";

const browser = await launch();
for await (const url of createInterface({ input: process.stdin })) {
  await browser.contexts()[0]?.close();
  if (!url) {
    console.log("{}");
    continue;
  }
  const page = await browser.newPage();
  await page.goto(url, { waitUntil: "commit" });
  const ms = Math.round(await loaded(page));
  const counted = await page.evaluate(async (ms) => {
    while (/counting messages/i.test(document.body.textContent) && ms < 60_000) {
      await new Promise((resolve) => setTimeout(resolve, 20));
      ms = Math.round(performance.now());
    }
    return ms;
  }, ms);
  console.log(JSON.stringify({ ms, counted_ms: counted, errors: await page.getByRole("alert").allTextContents() }));
}
await browser.close();
