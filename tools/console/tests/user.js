// A browser and a daemon for the importing test file, a fresh page for each test, and a user's actions on it.
import assert from "node:assert/strict";
import { after, afterEach, beforeEach } from "node:test";
import { launch, loaded } from "./browser.js";
import { startDaemon } from "./daemon.js";

export const [browser, daemon] = await Promise.all([
  launch(),
  startDaemon({ settings: ["--auth-clock-skew-seconds=0"] }),
]);
after(() => Promise.all([browser.close(), daemon.stop()]));

/** @type {import("playwright-core").Page} */
export let page;
/** @type {string[]} */
let problems;

beforeEach(async () => {
  problems = [];
  page = await (await browser.newContext({ timezoneId: "Asia/Tokyo" })).newPage();
  page.context().on("weberror", (failure) => problems.push(failure.error().message));
  page.on("console", (message) => /Content Security|Trusted/i.test(message.text()) && problems.push(message.text()));
  page.on("request", (request) => new URL(request.url()).hostname === "127.0.0.1" || problems.push(request.url()));
});

afterEach(async () => {
  await page.context().close();
  assert.deepEqual(problems, []);
});

export const dialog = () => page.getByRole("dialog").last();
export const field = (label = "") => dialog().getByLabel(label, { exact: true });
export const click = (name = "") => page.getByRole("button", { name, exact: true }).last().click();
export const follow = (name = "") => page.getByRole("link", { name, exact: true }).first().click();
export const see = (text = "") => page.getByText(text).first().waitFor();
export const row = (name = "") => page.getByRole("row").filter({ has: page.getByRole("link", { name, exact: true }) });
export const problem = (text = "") => page.locator(".issues li").filter({ hasText: text });
export const visit = (path = "") => page.goto(daemon.url + path).then(() => loaded(page));

/** Like `visit` without loading the application again, which costs far less. */
export async function navigate(path = "") {
  await page.evaluate((path) => {
    history.pushState(null, "", path);
    dispatchEvent(new Event("popstate"));
  }, path);
  await loaded(page);
}

export async function confirm(name = "", result = "") {
  await dialog().locator("footer").getByRole("button", { name }).click();
  await see(result);
}

export async function signIn(path = "/", token = daemon.admin) {
  await page.goto(new URL(path, daemon.url).href);
  await page.getByLabel("Token").fill(token);
  await click("Sign in");
  await see("Sign out");
  await loaded(page);
}

export const pop = daemon.pop.bind(daemon);
