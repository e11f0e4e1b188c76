import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { describe, it } from "node:test";

import { inspect, inspectSections, press, sees, setUp, signIn } from "./support/browser.js";
import { fake, shell, until } from "./support/cluster.js";
import { company } from "./support/company.js";

const BOTH = ["dark", "light"];
const HOSTILE = `<img src=x onerror=alert(1)>"'></td><script>alert(2)</script>`;

const hasState = (page, state) => sees(page.locator(".heading [role=status]"), state);

/** Opens the dialog of an action, fills in its fields, and sends it. */
async function act(page, label, fields = {}) {
  await press(page, `${label}…`);
  const dialog = page.getByRole("dialog");
  for (const [name, value] of Object.entries(fields)) await dialog.locator(`[name=${name}]`).fill(value);
  await press(dialog, label);
  await dialog.waitFor({ state: "detached" });
}

describe("a cluster with three nodes", () => {
  let cluster, runs;
  const messages = [];
  const suite = setUp(async (made) => {
    cluster = made;
    const receiver = createServer(async (request, response) => messages.push(await json(request)) && response.end());
    await once(receiver.listen(0, "127.0.0.1").unref(), "listening");
    const channel = `[ops]\nkind = "webhook"\nprivate = true\nurl = "http://127.0.0.1:${receiver.address().port}"\n`;
    fs.writeFileSync(cluster.path("channels.toml"), channel);
    runs = await company(cluster);
  });

  it("has no page with a violation, in either scheme", async () => {
    const page = await suite.visit("jobs/billing/invoices");
    await inspect(page, "job", BOTH);
    await inspectSections(page, "three", BOTH);
    await page.setViewportSize({ width: 400, height: 800 });
    await page.goto(`${cluster.url}/runs/${runs.failed}`);
    await inspect(page, "phone");
  });

  it("begins with the jobs that fail and those that fire next", async () => {
    const page = await suite.visit("");
    const failing = page.getByRole("group", { name: "Failing jobs" }).getByRole("link");
    assert.equal(await failing.getAttribute("href"), `/runs/${runs.failed}`);
    const fires = async (query) => (await cluster.rest("GET", `jobs?${query}`)).items.map((job) => job.next_fire_ms);
    assert.deepEqual(await fires("firing_next=true&page_size=3"), (await fires("")).filter(Boolean).sort().slice(0, 3));
  });

  it("finds an error, its group, its context and its run", async () => {
    const query = `level:error "connection reset" job:ord* since:2h`;
    const found = () => cluster.rest("GET", `search?query=${encodeURIComponent(query)}`);
    await until("both attempts", async () => (await found()).lines === 2);
    const page = await suite.visit("search");
    const search = (text) => page.getByLabel("Query").fill(text).then(() => press(page, "Search"));
    await search("levl:error");
    await sees(page.getByRole("alert"), "no field");
    await search(query);
    await page.getByRole("heading", { name: "2 lines", exact: true }).waitFor();
    await page.getByRole("link", { name: "ERROR: COPY orders, part * connection reset by peer" }).click();
    await page.getByRole("link", { name: "Context" }).first().click();
    await page.reload();
    assert.match(await page.getByLabel("Query").inputValue(), /group:\w{8}$/);
    await inspect(page, "search", BOTH);
    await page.locator(".histogram a").first().click();
    await page.getByRole("heading", { name: "1 line", exact: true }).waitFor();
    await page.getByRole("link", { name: /load$/ }).click();
    assert.match(page.url(), new RegExp(`runs/${runs.failed}\\?task=load&attempt=1`));
    await sees(page.locator(".log [aria-current=true]"), "connection reset");
    await page.goto(`${cluster.url}/search?q="part 3 of 8"`);
    await page.getByRole("link", { name: "Context" }).first().click();
    await Promise.all([sees(page, "warehouse.internal"), sees(page, "part 6 of 8")]);
  });

  it("leads from a message to the cause, and repeats what failed with one click", async () => {
    const { data } = await until("a message", () => messages[0]);
    const first = await suite.open(data.link, cluster.token);
    await hasState(first, "failed");
    // A link in a chat comes from another site, so the browser sends no cookie with it. The session must count all the same.
    await first.route("https://chat.example/", (route) =>
      route.fulfill({ contentType: "text/html", body: `<a target="_blank" href="${data.link}">failed</a>` }),
    );
    await first.goto("https://chat.example/");
    const [page] = await Promise.all([first.context().waitForEvent("page"), first.getByRole("link").click()]);
    const cause = page.getByRole("region", { name: "Cause" }).getByText("connection reset by peer");
    assert.ok((await cause.boundingBox()).y < 400);
    await sees(page.getByRole("log"), "part 6 of 8");
    await inspect(page, "run", BOTH);
    await page.getByRole("link", { name: "Graph" }).click();
    await inspect(page, "graph");
    cluster.open("repaired");
    await press(page, "Retry what failed");
    await hasState(page, "succeeded");
    const attempts = async (task) =>
      (await cluster.rest("GET", `runs/${runs.failed}/tasks?task=${task}`)).items[0].attempts.length;
    assert.deepEqual([await attempts("extract"), await attempts("load")], [1, 3]);
    await page.getByRole("link", { name: "Timeline" }).click();
    await page.getByRole("img", { name: /^attempt 3/ }).waitFor();
    await page.getByRole("link", { name: "rates" }).click();
    await act(page, "Retry from here");
    assert.ok((await cluster.rest("GET", "audit")).items[0].difference.includes("from rates"));
  });

  it("follows a log and the progress of its task", async () => {
    const script = `${cluster.path("berth")} progress 40/100 --unit rows; seq 9000; ${cluster.gate("more")}; echo last`;
    const page = await suite.visit(
      `runs/${await cluster.submit("billing/export", { tasks: [shell("dump", script)] })}`,
    );
    const log = page.getByRole("log");
    await Promise.all([sees(log, "9000"), sees(page, "40 of 100 rows")]);
    await inspect(page, "running");
    cluster.open("more");
    await Promise.all([sees(log, "last"), sees(page, "· complete")]);
    await page.getByLabel("Filter lines").fill("8765");
    await page.reload();
    await Promise.all([sees(log, "8765"), sees(page, /^1 line/)]);
    const [download] = await Promise.all([page.waitForEvent("download"), press(page, "Download")]);
    assert.match(fs.readFileSync(await download.path(), "utf8"), /^1\n2\n[^]*\n9000\nlast\n$/);
  });

  it("shows an error on stdout as the cause, and opens a long log at a line", async () => {
    const script = "echo warning >&2; seq -f 'ü%05g' 40000; echo broken; exit 1";
    const run = await cluster.submit("billing/long", { tasks: [shell("all", script)] });
    const page = await suite.visit(`runs/${run}?task=all&at=stdout:${8 * 9_000}`);
    await sees(page.getByRole("region", { name: "Cause" }), "broken");
    await sees(page.locator(".log [aria-current=true]"), "ü09001");
    await inspect(page, "excerpt");
    await page.getByRole("link", { name: "To the end" }).click();
    await sees(page.getByRole("log"), "broken");
    await page.getByLabel("Filter lines").fill("ü00007");
    const search = new URL(await page.getByText("Search the whole log").getAttribute("href"), page.url());
    const query = new URLSearchParams({ query: search.searchParams.get("q") });
    await until("the line", async () => (await cluster.rest("GET", `search?${query}`)).lines === 1);
  });

  it("shows the colours of a log, all of them readable", async () => {
    const script = String.raw`for n in 0 1 2 3 4 5 6 7; do printf '\033[3%smcolour %s\033[0m ends\n' $n $n; done`;
    const page = await suite.visit(`runs/${await cluster.submit("billing/paint", { tasks: [shell("all", script)] })}`);
    const colour = (n) => page.getByText(`colour ${n}`).evaluate((part) => getComputedStyle(part).color);
    assert.equal(new Set(await Promise.all([0, 1, 2, 3, 4, 5, 6, 7].map(colour))).size, 8);
    await inspect(page, "colours");
    await page.getByLabel("Filter lines").fill("3 ends");
    await sees(page, /^1 line/);
  });

  it("says why a run waits, and cancels it", async () => {
    const page = await suite.visit(`runs/${runs.waiting}`);
    await sees(page.getByRole("region", { name: "Why it waits" }), /cpu/);
    await sees(page, "Would help");
    await inspect(page, "waiting");
    await act(page, "Cancel run");
    await hasState(page, "cancelled");
  });

  it("compares versions, and previews and starts a backfill", async () => {
    const page = await suite.visit("jobs/billing/invoices?tab=spec&against=2", { timezoneId: "UTC" });
    await sees(page.locator("del"), "exit_code: 1");
    await press(page, "Backfill…");
    await page.locator("[name=from]").fill("2024-03-01T00:00");
    await page.locator("[name=until]").fill("2024-03-04T00:00");
    await sees(page, "This starts 3 runs, from 2024-03-01 05:30:00");
    await inspect(page, "backfill");
    await press(page, "Backfill");
    await until(
      "the backfill",
      async () => (await cluster.rest("GET", "jobs/billing/invoices")).backfills[0]?.succeeded === 3,
    );
  });

  it("starts one run when a person tries again after a lost answer", async () => {
    await cluster.submit("billing/once", { tasks: [fake("main")] }, {});
    const page = await suite.visit("jobs/billing/once");
    await page.route("**/v1/jobs/billing/once", (route) => route.fetch().then(() => route.abort()), { times: 3 });
    await press(page, "Run now…");
    await press(page, "Run now");
    await sees(page, "The server does not answer");
    await press(page, "Run now");
    await hasState(page, "succeeded");
    assert.equal((await cluster.rest("GET", "runs?tenant=billing&job=once")).items.length, 1);
  });

  it("offers to start a run after trouble, and starts another from a new dialog", async () => {
    await cluster.submit("billing/twice", { tasks: [fake("main")] }, {});
    const page = await suite.visit("");
    await page.route(/with_spec/, (route) => route.fulfill({ status: 503 }), { times: 1 });
    await page.route("**/v1/jobs/billing/twice", (route) => route.fetch().then(() => route.abort()), { times: 3 });
    await page.goto(`${cluster.url}/jobs/billing/twice`);
    await press(page, "Run now…");
    await press(page, "Run now");
    await sees(page, "The server does not answer");
    await press(page, "Close");
    await act(page, "Run now");
    assert.equal((await cluster.rest("GET", "runs?tenant=billing&job=twice")).items.length, 2);
  });

  it("draws a repaired day as good, and days beyond the loaded runs as unknown", async () => {
    const page = await suite.visit("", { viewport: { width: 1280, height: 720 } });
    const ms = Date.now();
    const items = ["succeeded", "failed"].map((status) => ({ status, nominal_ms: ms, created_ms: ms }));
    await page.route(/page_size=1000/, (route) => route.fulfill({ json: { items, next_page_token: "more" } }));
    await page.goto(`${cluster.url}/jobs/billing/invoices`);
    assert.equal(await page.locator(".calendar a").getAttribute("class"), "good");
    assert.ok((await page.locator(".calendar .unread").count()) > 170);
    assert.ok(await page.locator(".calendar").evaluate((box) => box.scrollWidth - box.scrollLeft - box.clientWidth < 2));
  });

  it("polls nothing for a hidden tab", async () => {
    const page = await suite.visit("nodes");
    const topicsWhen = (hidden) =>
      new Promise((told) => {
        MessagePort.prototype.postMessage = ({ topics }) => told(topics.length);
        Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
      });
    assert.equal(await page.evaluate(topicsWhen, true), 0);
    assert.ok((await page.evaluate(topicsWhen, false)) > 0);
  });

  it("drains a node", async () => {
    const page = await suite.visit("nodes?node=ams-01");
    await act(page, "Drain");
    await sees(page, "by olivia");
    await inspect(page, "node");
    await press(page, "Take work again");
    await until("the end of the drain", async () => !(await cluster.rest("GET", "nodes/ams-01")).drain);
  });

  it("tests a channel, and sends again what was not delivered", async () => {
    const page = await suite.visit("notifications");
    await act(page, "Send a test", { channel: "chat" });
    await sees(page, "has no channel");
    const file = cluster.path("channels.toml");
    fs.appendFileSync(file, fs.readFileSync(file, "utf8").replace("ops", "chat"));
    await press(page, "Send again");
    await sees(page.getByRole("row", { name: "chat" }), /^delivered/);
  });

  it("shows hostile text as text", async () => {
    const name = "w".repeat(63);
    const params = { constructor: { description: HOSTILE, default: "x" } };
    const tasks = [
      shell("constructor", 'echo "$BERTH_PARAM_CONSTRUCTOR" >&2; exit 1'),
      fake(name, {}, { after: ["constructor"] }),
    ];
    await cluster.submit(`billing/${name}`, { params, tasks, schedule: { cron: "0 0 29 2 *" } }, {});
    const page = await suite.visit(`jobs/billing/${name}?tab=spec`);
    const isText = async (within) => {
      await sees(page.locator(within), HOSTILE);
      assert.equal(await page.locator("main img, main script").count(), 0);
    };
    await act(page, "Pause", { note: HOSTILE });
    await isText(".note");
    await press(page, "Resume");
    await act(page, "Run now", { constructor: `${HOSTILE} שלום ${"x".repeat(300)}` });
    for (const place of [".log", ".facts", ".note"]) await isText(place);
    await page.getByRole("link", { name: "Graph" }).click();
    await inspect(page, "hostile");
    await page.goto(`${page.url()}&task=${encodeURIComponent(HOSTILE)}`);
    await isText("h2");
    await page.goto(`${cluster.url}/audit`);
    await isText("table");
    await page.goto(`${cluster.url}/jobs/%E0%A4%A/..%2F..%2Ftokens`);
    await page.getByRole("alert").waitFor();
  });

  it("is used with the keyboard", async () => {
    const page = await suite.visit("");
    await page.keyboard.type("gj/dash");
    await page.locator("table[aria-rowcount='2']").waitFor();
    assert.equal(page.url(), `${cluster.url}/jobs?q=dash`);
    await page.locator("main").focus();
    await page.keyboard.type("j\n");
    await page.getByRole("heading", { name: "dashboards" }).waitFor();
    await page.goBack();
    assert.equal(await page.getByLabel("Filter by name").inputValue(), "dash");
  });

  it("offers a viewer only what it may do, and asks for a token again when the session has expired", async () => {
    const page = await suite.open(cluster.url, await cluster.newToken("billing/vera", "viewer"));
    await inspect(page, "viewer");
    assert.doesNotMatch(await page.locator("body").innerText(), /Nodes|Audit|analytics|not visible/);
    await page.getByRole("link", { name: "invoices" }).first().click();
    assert.ok(await page.getByRole("button", { name: "Run now" }).isDisabled());
    await cluster.berth("token revoke billing/vera");
    await sees(page, "Your session has ended");
    await signIn(page, await cluster.newToken("billing/brief", "viewer", "--expires 8s"));
    await sees(page, "Your session has ended");
    await signIn(page, cluster.token);
    await page.getByRole("heading", { name: "invoices" }).waitFor();
  });
});
