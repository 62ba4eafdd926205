// The pages for key-value state, timers, schedules, locks, streams and ephemeral queues.
import assert from "node:assert/strict";
import { test } from "node:test";
import { loaded } from "./browser.js";
import { eventually } from "./daemon.js";
import { acquire, batch, createStream, put, schedule } from "./records.js";
import { click, confirm, daemon, dialog, field, follow, page, pop, row, see, signIn, visit } from "./user.js";

const firstColumn = () => page.locator("td:first-child").allTextContents();
const shownJson = async () => (await field("Payload").innerText()).replace(/\s/g, "");

const tokenOf = (response = "") => Number(/"token":(\d+)/.exec(response)?.[1]);

test("a key is created, edited and deleted without overwriting a concurrent write", async () => {
  const value = '{"id":123456789012345678901234567890,"price":1.10}';
  await signIn("/kv");
  await click("Create key");
  await field("Namespace").fill("carts");
  await field("Key").fill("cart/1");
  await field("Expires").selectOption("ttl");
  await field("Expires in (seconds)").fill("3600");
  await dialog().locator("textarea").fill('1,"key":"other"');
  await confirm("Save", "not valid JSON");
  await dialog().locator("textarea").fill(value);
  await confirm("Save", "Saved cart/1.");
  await follow("cart/1");
  assert.equal(await shownJson(), value);

  await click("Edit");
  await dialog().locator("textarea").fill('"edited"');
  await click("Save");
  await page.getByRole("cell", { name: "edited" }).waitFor();
  assert.match(await daemon.call("kv/carts/cart/1"), /"expiresAt":"/);

  await follow("cart/1");
  for (const [action, verb] of Object.entries({ Edit: "Save", "Delete key": "Delete" })) {
    await click(action);
    await batch("kv", put("carts", "cart/1", `before ${verb}`));
    await confirm(verb, "has changed or expired");
    await click("Cancel");
    await field("Payload").getByText(`before ${verb}`).waitFor();
  }
  await batch("kv", put("carts", "cart/10"));
  await click("Delete key");
  await confirm("Delete", "Deleted cart/1.");
  await page.goBack();
  await see("Key not found");
});

test("lists are filtered by prefix and paged by key", async () => {
  const matching = Array.from({ length: 52 }, (_, index) => `page${100 + index}`);
  const keys = ["other", ...matching, "rest"];
  await batch("kv", ...keys.map((key) => put("paged", key)));
  await batch("timers", ...keys.map((key) => schedule("paged", key)));
  await batch("locks", ...keys.map((key) => acquire(key, "worker")));
  await createStream("paged", keys);
  for (const queue of keys) await daemon.call("ephemeral/push", { queue, messages: [{ payload: 1 }] });
  await signIn();
  for (const path of ["/kv?namespace=paged", "/timers?queue=paged", "/locks", "/streams?name=paged", "/ephemeral"]) {
    await visit(path);
    if (path.startsWith("/streams")) await page.locator("td a").click();
    await page.getByLabel("starts with").fill("page");
    await click("Search");
    await see("page149");
    assert.deepEqual(await firstColumn(), matching.slice(0, 50), path);
    await follow("Next");
    await see("page151");
    assert.deepEqual(await firstColumn(), matching.slice(50), path);
    assert.deepEqual(await page.locator("footer a").allTextContents(), ["First page"], path);
  }
});

test("a timer is cancelled, and one that is already gone is not reported as cancelled", async () => {
  const payload = '{"name":"Zoë","id":9007199254740993}';
  await batch("timers", schedule("reminders", "order/1", payload), schedule("reminders", "order/2"));
  await signIn("/timers");
  await follow("reminders");
  await follow("order/1");
  assert.equal(await shownJson(), payload);
  await click("Cancel timer");
  await confirm("Delete timer", "Cancelled order/1.");
  assert.match(await daemon.call("timers/reminders/order/1"), /"found":false/);

  await follow("order/2");
  await click("Cancel timer");
  await see("will not be pushed");
  await batch("timers", { op: "cancel", queue: "reminders", timerKey: "order/2" });
  await confirm("Delete timer", "nothing was changed");
});

test("a schedule is run, paused and resumed, within the token's role and scope", async () => {
  const name = "<img src=x> 50%?";
  const yearly = { cron: "0 0 1 1 *", timezone: "Europe/Rome", payload: "report" };
  for (const queue of ["yearly", "hidden"])
    await daemon.call(`schedules/${queue}/${encodeURIComponent(name)}`, yearly, "PUT");
  const times = () => row("yearly").locator("time");
  await signIn("/schedules", daemon.token("--role", "read-write", "--queue", "yearly"));
  assert.deepEqual(await firstColumn(), [name]);
  assert.match(await row("yearly").innerText(), /0 0 1 1 \*\s+Europe\/Rome/);
  assert.match(String(await times().getAttribute("datetime")), /-12-31T23:00:00/);
  await click("Run now");
  await confirm("Run now", "Pushed a message");
  await times().nth(1).waitFor();
  assert.deepEqual(
    (await pop("yearly", "worker")).map(({ data }) => data),
    ["report"],
  );
  await click("Pause");
  await confirm("Pause", `Paused ${name}.`);
  await row("yearly").getByText("Paused").waitFor();
  assert.equal(await times().count(), 1);
  await click("Resume");
  await confirm("Resume", "Resumed");
  await row("yearly").getByText("Active").waitFor();

  await click("Sign out");
  await signIn("/schedules?queue=hidden", daemon.token("--role", "read-only"));
  assert.deepEqual(await firstColumn(), [name]);
  assert.equal(await page.locator("td button, main img").count(), 0);
});

test("a schedule shows its exact payload, description and warnings, and is deleted", async () => {
  const path = "schedules/eu%2Freports/nightly";
  const payload = '{"account":9007199254740993,"price":1.10}';
  await daemon.call(path, `{"cron":"30 2 1 1 *","headers":{"tenant":"acme"},"payload":${payload}}`, "PUT");
  await signIn("/schedules?queue=eu/reports");
  await follow("nightly");
  await page.reload();
  assert.equal(await shownJson(), payload);
  assert.deepEqual(JSON.parse(await field("Headers").innerText()), { tenant: "acme" });
  const nextRuns = await dialog().locator("dd p time").allTextContents();
  assert.equal(new Set(nextRuns).size, 3, `only the year tells these apart: ${nextRuns.join()}`);

  const stored = /** @type {unknown} */ (JSON.parse(await daemon.call(path)));
  const described = {
    .../** @type {object} */ (stored),
    description: "at <b>02:30</b>",
    warnings: ["it is <i>odd</i>"],
  };
  await page.route("**/schedules/*/nightly", (route) => route.fulfill({ json: described }));
  await page.route("**/api/v1/schedules?*", (route) => route.fulfill({ json: { schedules: [described] } }));
  await page.reload();
  await dialog().getByText("at <b>02:30</b>").waitFor();
  await dialog().getByText("It is <i>odd</i>.").waitFor();
  await page.locator("tr", { hasText: /at <b>02:30<\/b>.*1 warning/ }).waitFor();
  await page.unrouteAll();

  await click("Delete schedule");
  await confirm("Delete", "Deleted schedule nightly.");
  await see("No schedules found");
  await assert.rejects(daemon.call(path), /schedule_not_found/);
  await page.goBack();
  await see("Schedule not found");
});

test("a blocked schedule shows why, and deleting its queue removes it", async () => {
  await daemon.call("configure", { queue: "full", options: { maxBacklog: { messages: 1 } } });
  await daemon.call("push", { items: [{ queue: "full", payload: 1 }] });
  await pop("full", "worker", "batch=1");
  await daemon.call("schedules/full/tick", { everySeconds: 1 }, "PUT");
  await eventually("an error", async () => (await daemon.call("schedules/full/tick")).includes('"lastError":"'));
  await signIn("/schedules?queue=full");
  assert.match(await row("full").innerText(), /every 1s.*Blocked.*backlog/is);
  await follow("full");
  await follow("Options");
  await click("Edit options");
  await dialog().getByLabel("autoPartitions").fill("each");
  await confirm("Save", "Saved autoPartitions.");
  assert.match(await daemon.call("resources/queues/full"), /"autoPartitions":"each"/);
  await click("Delete queue");
  await see("It also deletes 1 schedule: tick.");
  await dialog().getByRole("textbox").fill("full");
  await confirm("Delete", "Deleted queue full.");
  await visit("/schedules?queue=full");
  await see("No schedules found");
});

test("a lock is released after a renewal, but not after it has changed hands", async () => {
  const first = tokenOf(await batch("locks", acquire("cron", "host-a")));
  await signIn("/locks?prefix=cron");
  await see(String(first));
  await click("Release");
  await batch("locks", { op: "release", name: "cron", token: first });
  const second = tokenOf(await batch("locks", acquire("cron", "host-b")));
  await confirm("Release", "nothing was changed");
  await click("Cancel");
  await see("host-b");
  await click("Release");
  assert.match(await batch("locks", { ...acquire("cron", "host-b"), op: "renew", token: second }), /"renewed":true/);
  await confirm("Release", "Released cron.");
  await see("No held locks found");
});

test("a stream's state is browsed, and the stream is deleted", async () => {
  await createStream("totals", ["window\u001f1"]);
  await signIn("/streams");
  await follow("totals");
  await page.getByRole("region", { name: "State by partition" }).getByRole("link").click();
  await follow("window\\u001f1");
  assert.equal(await shownJson(), '"window\\u001f1"');
  await click("Close");
  await click("Delete stream");
  await see("has 1 state key now");
  await dialog().getByRole("textbox").fill("totals");
  await confirm("Delete", "Deleted stream totals.");
  assert.doesNotMatch(await daemon.call("streams"), /totals/);
});

test("an ephemeral queue shows its drops, and is reset and deleted", async () => {
  await daemon.call("ephemeral/configure", { queue: "cursors", options: { maxLength: 2, policy: "dropOldest" } });
  for (const payload of [1, 2, 3]) await daemon.call("ephemeral/push", { queue: "cursors", messages: [{ payload }] });
  await signIn("/ephemeral");
  await follow("cursors");
  await see("dropOldest");
  assert.deepEqual(await page.locator(".stat strong").allTextContents(), ["2", "1", "0", "0"]);
  await click("Reset queue");
  await confirm("Reset", "Dropped 2 messages.");
  await click("Delete queue");
  await confirm("Delete", "Deleted ephemeral queue cursors.");
  await page.goBack();
  await see("Queue not found");
});

test("a read-only token reaches every detail on a phone, without actions, and markup stays text", async () => {
  const text = `<img src=x onerror=alert(1)>/a?b%2F&d+é`;
  await batch("kv", put("0-first", text));
  await batch("timers", schedule(text, text));
  await batch("locks", acquire(text, text));
  await createStream(text);
  await daemon.call("ephemeral/push", { queue: text, partition: text, messages: [{ payload: 1 }] });
  await page.setViewportSize({ width: 375, height: 700 });
  await signIn("/", daemon.token("--role", "read-only"));
  for (const [path, depth] of Object.entries({ "/kv": 2, "/timers": 2, "/locks": 0, "/streams": 3, "/ephemeral": 1 })) {
    await visit(path);
    for (let level = 0; level < depth; level++) {
      await page.locator("td:first-child a").first().click();
      await page.reload();
      await loaded(page);
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 375, page.url());
    }
    await see(text);
    if (depth > 1) assert.equal(await field("Payload").innerText(), JSON.stringify(text), path);
    assert.equal(await page.locator("main img, [role=alert]").count(), 0, path);
    assert.equal(await page.locator("main button", { hasNotText: /^(Search|Copy|Download|✕)$/ }).count(), 0, path);
  }
});

test("a scoped token lists only the state of its queues", async () => {
  for (const name of ["mine", "theirs"]) {
    await batch("kv", put(name, "key"));
    await batch("timers", schedule(name, "key"));
    await createStream(name);
    await daemon.call("ephemeral/push", { queue: name, messages: [{ payload: 1 }] });
  }
  await signIn("/", daemon.token("--role", "admin", "--queue", "mine"));
  for (const path of ["/kv", "/timers", "/streams", "/ephemeral"]) {
    await visit(path);
    assert.deepEqual(await firstColumn(), ["mine"], path);
  }
});

test("a partition is deleted after a preview", async () => {
  const items = ["ann/1", "ann/1", "bo"].map((partition) => ({ queue: "people", partition, payload: 1 }));
  await daemon.call("push", { items });
  await batch("timers", { ...schedule("people", "reminder"), partition: "ann/1" });
  for (const [name, partition] of Object.entries({ birthday: "ann/1", invoice: "ann/1", other: "bo" }))
    await daemon.call(`schedules/people/${name}`, { cron: "0 0 1 1 *", partition }, "PUT");
  await signIn("/queues");
  await follow("people");
  await click("Delete partition");
  await field("Partition").fill("ann");
  await confirm("Preview", "no partition with this name");
  await field("Partition").fill("ann/1");
  await confirm("Preview", "deletes 2 messages");
  assert.match(
    await dialog().getByRole("note").innerText(),
    /, 1 timer and 0 traces\.\s+It also deletes 2 schedules: birthday, invoice\.$/,
  );
  await confirm("Delete", "Deleted partition ann/1");
  assert.equal((await pop("people", "worker", "batch=9&partitions=9")).length, 1);
});
