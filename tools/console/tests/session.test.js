// A tab acts only as the user that it shows, and a rejected token loses no input.
import assert from "node:assert/strict";
import { test } from "node:test";
import { eventually } from "./daemon.js";
import { click, confirm, daemon, dialog, field, page, see, signIn } from "./user.js";

/** @typedef {import("playwright-core").Page} Page */

const tokenOf = (subject = "", expires = "1h") =>
  daemon.token("--role", "admin", "--subject", subject, "--expires", expires);
const shows = (/** @type {Page} */ tab, subject = "") => tab.locator(".top").getByText(subject).waitFor();
const press = (/** @type {Page} */ tab, name = "") => tab.getByRole("button", { name, exact: true }).last().click();

async function openTab(path = "/") {
  const tab = await page.context().newPage();
  await tab.goto(daemon.url + path);
  return tab;
}

async function enter(/** @type {Page} */ tab, token = "", remember = false) {
  await tab.getByLabel("Token").fill(token);
  await tab.getByLabel("Stay signed in").setChecked(remember);
  await press(tab, "Sign in");
}

async function producers(queue = "") {
  return [...(await daemon.call(`messages?queue=${queue}`)).matchAll(/"producerSub":"(\w+)"/g)].map(([, name]) => name);
}

async function draft(queue = "") {
  await click("Push message");
  await field("Payload (JSON)").fill(`"for ${queue}"`);
}

/** Opens a draft as alice, and submits it with a token of hers that has expired. */
async function submitTooLate(queue = "") {
  await daemon.call("configure", { queue });
  const [token, expired] = [tokenOf("alice", "2h"), { authorization: `Bearer ${tokenOf("alice", "1s")}` }];
  await signIn(`/queues/${queue}`, token);
  await draft(queue);
  await eventually(
    "the token to expire",
    async () => (await fetch(`${daemon.url}/auth/me`, { headers: expired })).status === 401,
  );
  await page.route("**/api/v1/push*", (route) => {
    const headers = route.request().headers();
    return route.continue(headers.authorization === `Bearer ${token}` ? { headers: { ...headers, ...expired } } : {});
  });
  await click("Push");
  await page.getByRole("dialog", { name: "Sign in again" }).getByText("expired").waitFor();
}

test("a tab keeps its user when another signs in elsewhere", async () => {
  await daemon.call("configure", { queue: "tabs" });
  await page.goto(`${daemon.url}/queues/tabs`);
  const other = await openTab();
  await other.getByLabel("Token").waitFor();
  await enter(page, tokenOf("alice"), true);
  await shows(page, "alice");
  await enter(other, tokenOf("bob"), true);
  await shows(other, "bob");
  await draft("tabs");
  await confirm("Push", "Pushed a message");
  assert.deepEqual(await producers("tabs"), ["alice"]);
  await shows(page, "alice");
  await shows(await openTab(), "bob");
});

test("signing out ends that user's other tabs, and no one else's", async () => {
  await daemon.call("configure", { queue: "out" });
  await signIn("/queues/out", tokenOf("bob"));
  const first = await openTab();
  await enter(first, tokenOf("alice"), true);
  await shows(first, "alice");
  const second = await openTab();
  await shows(second, "alice");
  await press(first, "Sign out");
  await second.getByText("You signed out in another tab").waitFor();
  await second.reload();
  await second.getByText("Sign in to Comb").waitFor();
  await draft("out");
  await confirm("Push", "Pushed a message");
  assert.deepEqual(await producers("out"), ["bob"]);
});

test("after its token has expired, the same user signs in again and saves the input", async () => {
  await submitTooLate("renewed");
  await Promise.all(Array.from({ length: 10 }, () => page.keyboard.press("Escape")));
  await enter(page, daemon.token("--role", "write-only"));
  await see("cannot read");
  await enter(page, tokenOf("alice"));
  await page.getByRole("dialog", { name: "Sign in again" }).waitFor({ state: "detached" });
  await dialog().getByText("This change was not applied").waitFor();
  assert.equal(await field("Payload (JSON)").inputValue(), '"for renewed"');
  assert.deepEqual(await producers("renewed"), []);
  await confirm("Push", "Pushed a message");
  assert.deepEqual(await producers("renewed"), ["alice"]);
});

test("another user who signs in does not get the open dialog", async () => {
  await submitTooLate("taken");
  await enter(page, tokenOf("bob"));
  await shows(page, "bob");
  assert.equal(await page.locator("dialog").count(), 0);
  await draft("taken");
  await confirm("Push", "Pushed a message");
  assert.deepEqual(await producers("taken"), ["bob"]);
});
