// The console in headless Chromium, against a real daemon with the data of `combctl demo`.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { loaded } from "./browser.js";
import { startDaemon } from "./daemon.js";
import { click, confirm, daemon, dialog, field, follow, page, pop, problem, see, signIn, visit } from "./user.js";

const PAGES = [
  "/",
  "/operations",
  "/dlq",
  "/queues",
  "/consumers",
  "/messages",
  "/find?id=receipt-4711",
  "/policies",
  "/kv",
  "/timers",
  "/schedules",
  "/streams",
  "/ephemeral",
  "/locks",
  "/storage",
  "/cluster",
];

daemon.demo();

async function search(key = "") {
  await page.getByLabel("Key, transaction id").fill(key);
  await page.keyboard.press("Enter");
  await see("Search results");
}

const drain = async (queue = "", group = "") => (await pop(queue, group)).map((message) => message.data);

async function deadLetter(queue = "", consumerGroup = "", id = "", error = "", partition = "p") {
  await daemon.call("push", { items: [{ queue, partition, transactionId: id, payload: id }] });
  await daemon.settle(queue, consumerGroup, { status: "dlq", error });
}

test("a problem links to its runbook, and every runbook is rendered", async () => {
  await signIn();
  await problem("3 indeterminate operations").getByRole("link", { name: "Runbook" }).click();
  await page.getByRole("heading", { name: "Operations need attention" }).waitFor();
  await visit("/runbooks/full-disk");
  assert.match(await page.locator("pre").innerText(), /^df -h "\$data"\ncombctl queues list\n/);
  await visit(`/runbooks/${encodeURIComponent("<img src=x>")}`);
  await see("no such runbook");
  const paths = new Set(
    await page.locator(".runbook-index a").evaluateAll((all) => all.map((a) => a.getAttribute("href"))),
  );
  assert(paths.has("/runbooks/corruption"));
  for (const path of paths) {
    await page.locator(`.runbook-index a[href="${path}"]`).dispatchEvent("click");
    await see("← All runbooks");
    assert.doesNotMatch(await page.locator(".runbook").innerText(), /^$|`|\*\*|\]\(|\|---|##/, page.url());
    for (const link of await page.locator(".runbook a").evaluateAll((all) => all.map((a) => a.getAttribute("href"))))
      assert(paths.has(link), `${path} links to ${link}`);
    await page.goBack();
    await see("no such runbook");
  }
});

test("an order is found from the overview and reconciled", async () => {
  await signIn();
  await problem("3 indeterminate operations").getByRole("link", { name: "→" }).click();
  await search(" order-4711 ");
  await follow("order-4711");
  await click("Reconcile");
  await see("Search the payment dashboard");
  await field("The effect happened").check();
  await field("Result id").fill("ch_4711");
  await confirm("Record outcome", "Recorded that the effect happened");
  await page.getByRole("region", { name: "Statement" }).getByText("ch_4711").waitFor();
  await see("signed in as alice");
  assert.match(await daemon.call("operations?key=order-4711"), /"verdict":"complete"/);

  await follow("order-4711");
  await dialog().getByText('"accountId": 9007199254740993').waitFor();
  await visit("/operations");
  assert.deepEqual(await page.locator("td:first-child").allTextContents(), ["order-4716", "order-4721"]);
  await search("order-1");
  await see("does not prove that nothing happened");
});

test("a decision that a colleague has overtaken is rejected, and the operation can be reopened", async () => {
  await signIn("/operations?search=order-4721");
  await follow("order-4721");
  await click("Reconcile");
  await field("It did not happen, so try again").check();
  await field("Reason").fill("not in the dashboard");
  await daemon.call(`${new URL(page.url()).pathname.slice(1)}/terminate`, { by: "bob", reason: "cancelled" });
  await click("Record outcome");
  await dialog().getByRole("alert").waitFor();
  await click("Cancel");
  // On a slow network, each decision must still name the revision that the one before it has made.
  await page.route("**/statement", (route) => setTimeout(1000).then(() => route.continue()));
  await click("Record compensation");
  await field("Result id").fill("re_1");
  await field("Reason").fill("refunded");
  await confirm("Compensate", "Recorded the compensation");
  await click("Reopen");
  await field("Reason").fill("cancelled by mistake");
  await confirm("Reopen", "Reopened the operation");
  await click("Terminate");
  await field("Reason").fill("cancelled after all");
  await confirm("Terminate", "Terminated the operation");
  await page.unrouteAll({ behavior: "wait" });
  await visit("/operations?view=failed");
  await see("cancelled after all");
});

test("dead letters are replayed singly and by exact error, to the failing group only", async () => {
  for (const [id, error] of Object.entries({ a: "timeout", b: "timeout", c: "timeout after send", d: "bounced" }))
    await deadLetter("mail", "sender", id, error);
  await drain("mail", "archive");
  await signIn("/dlq?queue=mail");
  await follow("d");
  await page.reload();
  await dialog().getByRole("button", { name: "Replay" }).click();
  await confirm("Replay", "Replayed 1 dead letter.");
  assert.deepEqual(await drain("mail", "sender"), ["d"]);

  await page.getByRole("row", { name: "timeout 2 mail sender" }).getByRole("button").click();
  await see("This moves 2 dead letters");
  await deadLetter("mail", "sender", "late", "timeout");
  await confirm("Replay", "Replayed 2 dead letters.");
  assert.deepEqual(await drain("mail", "sender"), ["a", "b"]);
  assert.deepEqual(await drain("mail", "archive"), ["late"]);

  await visit("/dlq?queue=mail&error=after");
  await click("Purge all matching");
  await confirm("Purge", "Purged 1 dead letter.");
  assert.match(await daemon.call("dlq?queue=mail"), /"late".*"total":1\b/);
});

test("a group is moved to the end, the start, an offset and a local time", async () => {
  await daemon.call("push", { items: [0, 1, 2].map((payload) => ({ queue: "feed", payload })) });
  await pop("feed", "reader", "batch=1");
  await signIn("/consumers?search=FEED");
  await follow("reader");
  // Read as UTC, this would be in the future.
  const anHourAgoInTokyo = new Date(Date.now() + 8 * 3_600_000).toISOString().slice(0, 16);
  for (const { target, fields, expected } of [
    { target: "end", fields: [], expected: [] },
    { target: "start", fields: [], expected: [0, 1, 2] },
    {
      target: "offset",
      fields: [
        ["Offset", "2"],
        ["Partition", "Default"],
      ],
      expected: [2],
    },
    { target: "time", fields: [["Time", anHourAgoInTokyo]], expected: [0, 1, 2] },
  ]) {
    await click("Seek");
    await field("Move to").selectOption(target);
    for (const [label, value = ""] of fields) await field(label).fill(value);
    await confirm("Preview", "This skips");
    await confirm("Seek", "Moved reader in 1 partition.");
    await dialog().waitFor({ state: "detached" });
    assert.deepEqual(await drain("feed", "reader"), expected, target);
  }
  await click("Delete group");
  await confirm("Delete", "Deleted reader from feed.");
});

test("a queue is created, configured, pushed to and deleted", async () => {
  await signIn("/queues");
  await click("Create queue");
  await field("Name").fill("jobs");
  await confirm("Create", "Queue jobs is ready.");
  await follow("Options");
  await click("Edit options");
  await field("leaseTime").fill("soon");
  await click("Save");
  await dialog().getByRole("alert").getByText("leaseTime").waitFor();
  await field("leaseTime").fill("2m");
  await confirm("Save", "Saved leaseTime.");
  assert.match(await daemon.call("resources/queues/jobs"), /"leaseTime":120/);

  const payload = '{"id":123456789012345678901234567890,"2":1.10,"1":1e400,"__proto__":[]}';
  await click("Push message");
  await field("Payload (JSON)").fill(payload);
  await field("Transaction id").fill("exact");
  await field("Headers").fill('{"<b>":"x"}');
  await confirm("Push", "Pushed a message");
  await follow("Browse messages");
  await follow("exact");
  assert.equal((await field("Payload").innerText()).replace(/\s/g, ""), payload);
  assert.deepEqual(JSON.parse(await field("Headers").innerText()), { "<b>": "x" });

  await follow("jobs");
  await click("Delete queue");
  await dialog().getByRole("textbox").fill("job");
  await confirm("Delete", "Nothing was deleted");
  await dialog().getByRole("textbox").fill("jobs");
  await confirm("Delete", "Deleted queue jobs.");
  await page.goBack();
  await see("Queue not found");
});

test("a read-only token sees every page and no action", async () => {
  await signIn("/", daemon.token("--role", "read-only"));
  const details = [
    "/queues/demo.orders?tab=options",
    "/consumers?queue=demo.orders&group=billing",
    "/dlq?queue=demo.emails",
    "/operations?view=double",
    "/operations?view=settled",
  ];
  const items = [
    ["/dlq", "receipt-4711"],
    ["/messages?queue=demo.orders", "order-4712"],
    ["/operations", "order-4716"],
  ];
  for (const [path, item] of [...[...PAGES, ...details].map((path) => [path]), ...items]) {
    await visit(path);
    if (item) await follow(item).then(() => see("Download"));
    const buttons = await page.locator("main button").allTextContents();
    assert.deepEqual(
      buttons.filter((text) => !["Search", "Copy", "Download", "✕"].includes(text)),
      [],
      path,
    );
  }
  await see("needs a token with the reconcile permission");
});

test("a scoped token sees only its queues", async () => {
  await signIn("/", daemon.token("--role", "admin", "--queue", "demo.emails"));
  await see("1 queue with 1 partition");
  for (const path of PAGES.slice(0, -3)) {
    await visit(path);
    assert.doesNotMatch(await page.locator("body").innerText(), /demo\.(orders|clicks)|Storage|Disk|Retry/, path);
  }
  for (const path of ["/queues/demo.orders", "/locks", "/storage", "/cluster"])
    await visit(path).then(() => see("Insufficient permissions"));
});

test("unusable tokens are explained, and signing out forgets the token", async () => {
  await visit("/");
  for (const [token = "", error] of [
    ["not.a.token", "token"],
    [daemon.token("--role", "write-only"), "cannot read"],
  ]) {
    await page.getByLabel("Token").fill(token);
    await click("Sign in");
    await page.getByRole("alert").filter({ hasText: error }).waitFor();
  }
  await signIn("/", ` "Bearer ${daemon.admin}" `);
  await click("Sign out");
  await page.reload();
  await see("Sign in to Comb");
});

test("markup in names, errors and payloads stays text", async () => {
  const text = `<img src=x onerror=alert(1)><b id='x'>/a?b#c%2F&d+é</b>`;
  await deadLetter(text, text, text, text, text);
  await signIn();
  for (const path of ["/", "/queues", "/consumers", "/messages", `/find?id=${encodeURIComponent(text)}`, "/dlq"]) {
    await visit(path);
    assert.equal(await page.locator("main img, #x").count(), 0, path);
    await page.locator("td:first-child, .issues li, dd").filter({ hasText: text }).locator("a").last().click();
    await page.reload();
    await loaded(page);
    await see(text);
    assert.equal(await page.locator("main img, #x, [role=alert]").count(), 0, page.url());
  }
  assert.equal(await field("Payload").innerText(), JSON.stringify(text));
});

test("a name that a browser would resolve as a path addresses its own resource", async () => {
  await daemon.call("push", { items: [{ queue: "..", payload: 1 }] });
  await signIn("/queues");
  await follow("..");
  await click("Delete queue");
  await dialog().getByRole("textbox").fill("..");
  await confirm("Delete", "Deleted queue ...");
  await assert.rejects(daemon.call("resources/queues/~base64~Li4"), /status 404/);
});

test("the keyboard reaches pages, search, rows and dialogs", async () => {
  await signIn();
  await page.keyboard.type("gq");
  await see("Backlog by queue");
  await page.keyboard.type("/demo.audit\n");
  await see("Clear");
  await loaded(page);
  await page.keyboard.press("Escape");
  await page.keyboard.type("j\n");
  await page.waitForURL("**/queues/demo.audit");
  await page.getByRole("button", { name: "Push message" }).press("Enter");
  await dialog().waitFor();
  await page.keyboard.press("Escape");
  await dialog().waitFor({ state: "detached" });
  assert.equal(await page.locator(":focus").innerText(), "Push message");
});

test("the theme is remembered", async () => {
  await signIn();
  await page.getByLabel("Theme").selectOption("dark");
  await visit("/queues");
  assert.equal(await page.evaluate(() => getComputedStyle(document.body).colorScheme), "dark");
});

test("an empty daemon suggests the demo, and an outage keeps the last data", async (context) => {
  const empty = await startDaemon({ authenticated: false });
  context.after(() => empty.stop());
  await page.goto(empty.url);
  await see(`combctl demo --url ${empty.url}`);
  empty.demo();
  empty.demo();
  await click("Refresh");
  await see("6 indeterminate operations");
  await empty.stop();
  await click("Refresh");
  await see("Unreachable");
  await see("Showing data from");
  await see("6 indeterminate operations");
});
