// Data that the daemon has not confirmed recently is marked as old, and every load recovers.
import assert from "node:assert/strict";
import { test } from "node:test";
import { loaded } from "./browser.js";
import { eventually, startDaemon } from "./daemon.js";
import { click, follow, page, see } from "./user.js";

const YEAR_MS = 366 * 86_400_000;

const health = () => page.locator(".health");
const stat = (label = "") => page.locator(".stat", { hasText: label });
const marks = () => page.getByText("Showing data from");

/**
 * Opens a page of a daemon that has one dead letter, or with `healthy` only a message.
 * @param {import("node:test").TestContext} context
 */
async function open(context, path = "/", healthy = false) {
  const daemon = await startDaemon({ authenticated: false });
  context.after(() => daemon.stop());
  await daemon.call("push", { items: [{ queue: "orders", transactionId: "order-1", payload: 1 }] });
  if (!healthy) await daemon.settle("orders", "billing", { status: "dlq", error: "declined" });
  await page.goto(daemon.url + path);
  await loaded(page);
  return daemon;
}

for (const [clock, offsetMs] of Object.entries({ slow: -YEAR_MS, fast: YEAR_MS }))
  test(`a frozen daemon is noticed despite Refresh, and a ${clock} browser clock is not shown`, async (context) => {
    await page.clock.setSystemTime(Date.now() + offsetMs);
    const began = Date.now() - 1000;
    const daemon = await open(context, "/", true);
    await health().getByText("Healthy").waitFor();
    daemon.freeze();
    const frozen = Date.now();
    await eventually("the outage to be shown", async () => {
      await click("Refresh");
      return (await health().innerText()) === "Unreachable";
    });
    context.diagnostic(`noticed after ${Date.now() - frozen} ms`);
    assert(Date.now() - frozen < 12_000);

    await click("Refresh");
    assert.equal(await marks().count(), 4);
    assert.doesNotMatch(await page.locator("body").innerText(), /\bnow\b|Healthy|CPU/);
    for (const shown of [marks().first(), stat("Pending"), stat("Dead letters")]) {
      const time = Date.parse((await shown.locator("time").getAttribute("datetime")) ?? "");
      assert(began <= time && time <= frozen, new Date(time).toISOString());
    }

    daemon.thaw();
    await health().getByText("Healthy").waitFor();
    await marks().first().waitFor({ state: "detached" });
    await stat("Dead letters").getByText("now").waitFor();
  });

test("a stopped daemon leaves old counts and the runbooks, and a failed search recovers", async (context) => {
  const daemon = await open(context, "/dlq");
  await follow("order-1");
  await daemon.kill();
  await page.getByRole("dialog").getByText("Showing data from").waitFor();
  await click("Close");
  await page.getByRole("link", { name: "Dead letters was 1" }).waitFor();
  await follow("Runbooks");
  await follow("Full disk");
  await see("df -h");

  await page.getByLabel("Find a message").fill("order-1");
  await page.keyboard.press("Enter");
  await see("The daemon did not respond");
  await daemon.restart();
  await page.getByRole("region", { name: "Messages" }).getByRole("link", { name: "billing" }).waitFor();
  await page.getByRole("link", { name: "Dead letters 1" }).waitFor();
  await page.getByRole("alert").first().waitFor({ state: "detached" });
});

test("the first requests for the identity and the runbooks recover", async (context) => {
  const daemon = await open(context);
  await page.route("**/auth/me", (route) => route.abort());
  await page.route("**/RUNBOOKS.md", (route) => route.fulfill({ status: 502 }));
  await page.goto(`${daemon.url}/runbooks/full-disk`);
  await see("The daemon did not respond");
  await page.unroute("**/auth/me");
  await see("status 502");
  await page.unroute("**/RUNBOOKS.md");
  await see("df -h");
});

test("one request that hangs makes only its panel old", async (context) => {
  await open(context, "/", true);
  await health().getByText("Healthy").waitFor();
  await page.route("**/console/summary", () => {});
  await stat("Pending").getByText("as of").waitFor();
  assert.deepEqual([await marks().count(), await health().innerText()], [1, "Healthy"]);
});

test("data is old after the computer has slept, and in a tab that was hidden", async (context) => {
  await open(context, "/", true);
  await health().getByText("Healthy").waitFor();
  /** Without any request in between, changes the visibility and returns what the page then says. */
  const show = (hidden = false, sleptMs = 0) =>
    page.evaluate(
      async ({ hidden, sleptMs }) => {
        const now = Date.now.bind(Date);
        // Only the wall clock advances during sleep.
        Date.now = () => now() + sleptMs;
        Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
        for (let turn = 0; turn < 10; turn++) await Promise.resolve();
        return document.body.innerText;
      },
      { hidden, sleptMs },
    );
  const woken = await show(false, 3_600_000);
  assert.match(woken, /Health unknown.*Showing data from/s);
  assert.doesNotMatch(woken, /\bnow\b/);
  await marks().first().waitFor({ state: "detached" });

  await show(true, 3_600_000);
  assert.match(await show(false), /Health unknown.*Showing data from/s);
  await health().getByText("Healthy").waitFor();
});
