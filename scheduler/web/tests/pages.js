import assert from "node:assert/strict";
import fs from "node:fs";
import { describe, it } from "node:test";

import {
  COLOR_SCHEMES,
  checkPage,
  checkSections,
  clickButton,
  setUp,
  signIn,
  submitAction,
  waitForText,
} from "./support/browser.js";
import { fake, shell, until } from "./support/cluster.js";
import { setUpCompany } from "./support/company.js";

const XSS_PAYLOAD = `<img src=x onerror=alert(1)>"'></td><script>alert(2)</script>`;

const waitForState = (page, state) => waitForText(page.locator(".heading [role=status]"), state);

describe("a cluster with three nodes", () => {
  let cluster, runs;
  let messages;
  const suite = setUp(async (created) => {
    cluster = created;
    messages = await cluster.addChannel("ops");
    runs = await setUpCompany(cluster);
  });

  it("has no accessibility violations in either color scheme", async () => {
    const page = await suite.visit("jobs/billing/invoices");
    await checkPage(page, "job", COLOR_SCHEMES);
    await checkSections(page, "three", COLOR_SCHEMES);
    await page.setViewportSize({ width: 400, height: 800 });
    await page.goto(`${cluster.url}/runs/${runs.failed}`);
    await checkPage(page, "phone");
  });

  it("shows failing jobs and upcoming runs on the overview", async () => {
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
    const search = (text) =>
      page
        .getByLabel("Query")
        .fill(text)
        .then(() => clickButton(page, "Search"));
    await search("levl:error");
    await waitForText(page.getByRole("alert"), "unknown field");
    await search(query);
    await page.getByRole("heading", { name: "2 lines", exact: true }).waitFor();
    await page.getByRole("link", { name: "ERROR: COPY orders, part * connection reset by peer" }).click();
    await page.getByRole("link", { name: "Context" }).first().click();
    await page.reload();
    assert.match(await page.getByLabel("Query").inputValue(), /group:\w{8}$/);
    await checkPage(page, "search", COLOR_SCHEMES);
    await page.locator(".histogram a").first().click();
    await page.getByRole("heading", { name: "1 line", exact: true }).waitFor();
    await page.getByRole("link", { name: /load$/ }).click();
    assert.match(page.url(), new RegExp(`runs/${runs.failed}\\?task=load&attempt=1`));
    await waitForText(page.locator(".log [aria-current=true]"), "connection reset");
    await page.goto(`${cluster.url}/search?q="part 3 of 8"`);
    await page.getByRole("link", { name: "Context" }).first().click();
    await Promise.all([waitForText(page, "warehouse.internal"), waitForText(page, "part 6 of 8")]);
  });

  it("links from a notification to the cause, and retries failed tasks with one click", async () => {
    const { data } = await until("a notification", () => messages[0]);
    const first = await suite.open(data.link, cluster.token);
    await waitForState(first, "failed");
    // A link from a chat is cross-site, so the browser sends no cookie with it. The session must still work.
    await first.route("https://chat.example/", (route) =>
      route.fulfill({ contentType: "text/html", body: `<a target="_blank" href="${data.link}">failed</a>` }),
    );
    await first.goto("https://chat.example/");
    const [page] = await Promise.all([first.context().waitForEvent("page"), first.getByRole("link").click()]);
    const cause = page.getByRole("region", { name: "Failure cause" }).getByText("connection reset by peer");
    assert.ok((await cause.boundingBox()).y < 400);
    await waitForText(page.getByRole("log"), "part 6 of 8");
    await checkPage(page, "run", COLOR_SCHEMES);
    await page.getByRole("link", { name: "Graph" }).click();
    await checkPage(page, "graph");
    cluster.open("repaired");
    await clickButton(page, "Retry failed tasks");
    await waitForState(page, "succeeded");
    const attempts = async (task) =>
      (await cluster.rest("GET", `runs/${runs.failed}/tasks?task=${task}`)).items[0].attempts.length;
    assert.deepEqual([await attempts("extract"), await attempts("load")], [1, 3]);
    await page.getByRole("link", { name: "Timeline" }).click();
    await page.getByRole("img", { name: /^attempt 3/ }).waitFor();
    await page.getByRole("link", { name: "rates" }).click();
    await submitAction(page, "Retry from here");
    assert.ok((await cluster.rest("GET", "audit")).items[0].diff.includes("from rates"));
  });

  it("follows a task's log and progress", async () => {
    const script = `${cluster.path("berth")} progress 40/100 --unit rows; seq 9000; ${cluster.gate("more")}; echo last`;
    const page = await suite.visit(
      `runs/${await cluster.submit("billing/export", { tasks: [shell("dump", script)] })}`,
    );
    const log = page.getByRole("log");
    await Promise.all([waitForText(log, "9000"), waitForText(page, "40 of 100 rows")]);
    await checkPage(page, "running");
    cluster.open("more");
    await Promise.all([waitForText(log, "last"), waitForText(page, "· complete")]);
    await page.getByLabel("Filter lines").fill("8765");
    await page.reload();
    await Promise.all([waitForText(log, "8765"), waitForText(page, /^1 line/)]);
    const [download] = await Promise.all([page.waitForEvent("download"), clickButton(page, "Download")]);
    assert.match(fs.readFileSync(await download.path(), "utf8"), /^1\n2\n[\s\S]*\n9000\nlast\n$/);
  });

  it("shows an error on stdout as the cause, and opens a long log at a line", async () => {
    const script = "echo warning >&2; seq -f 'ü%05g' 40000; echo broken; exit 1";
    const run = await cluster.submit("billing/long", { tasks: [shell("all", script)] });
    const page = await suite.visit(`runs/${run}?task=all&at=stdout:${8 * 9_000}`);
    await waitForText(page.getByRole("region", { name: "Failure cause" }), "broken");
    await waitForText(page.locator(".log [aria-current=true]"), "ü09001");
    await checkPage(page, "excerpt");
    await page.getByRole("link", { name: "Jump to end" }).click();
    await waitForText(page.getByRole("log"), "broken");
    await page.getByLabel("Filter lines").fill("ü00007");
    const search = new URL(await page.getByText("Search the whole log").getAttribute("href"), page.url());
    const query = new URLSearchParams({ query: search.searchParams.get("q") });
    await until("the line", async () => (await cluster.rest("GET", `search?${query}`)).lines === 1);
  });

  it("renders all log colors readably", async () => {
    const script = String.raw`for n in 0 1 2 3 4 5 6 7; do printf '\033[3%smcolor %s\033[0m ends\n' $n $n; done`;
    const page = await suite.visit(`runs/${await cluster.submit("billing/paint", { tasks: [shell("all", script)] })}`);
    const color = (n) => page.getByText(`color ${n}`).evaluate((part) => getComputedStyle(part).color);
    assert.equal(new Set(await Promise.all([0, 1, 2, 3, 4, 5, 6, 7].map(color))).size, 8);
    await checkPage(page, "colors");
    await page.getByLabel("Filter lines").fill("3 ends");
    await waitForText(page, /^1 line/);
  });

  it("explains why a run is waiting, and cancels it", async () => {
    const page = await suite.visit(`runs/${runs.waiting}`);
    await waitForText(page.getByRole("region", { name: "Wait reason" }), /cpu/);
    await waitForText(page, "Suggestions");
    await checkPage(page, "waiting");
    await submitAction(page, "Cancel run");
    await waitForState(page, "cancelled");
  });

  it("compares versions, and previews and starts a backfill", async () => {
    const page = await suite.visit("jobs/billing/invoices?tab=spec&against=2", { timezoneId: "UTC" });
    await waitForText(page.locator("del"), "exit_code: 1");
    await clickButton(page, "Backfill…");
    await page.locator("[name=from]").fill("2024-03-01");
    await page.locator("[name=until]").fill("2024-03-03");
    await waitForText(page, "This starts 3 runs, from 2024-03-01 05:30:00");
    await checkPage(page, "backfill");
    await clickButton(page, "Backfill");
    await waitForText(page.getByRole("region", { name: "Report" }), "3 of 3 dates succeeded");
    await checkPage(page, "batch");
  });

  it("starts only one run when the user retries after a lost response", async () => {
    await cluster.submit("billing/once", { tasks: [fake("main")] }, {});
    const page = await suite.visit("jobs/billing/once");
    await page.route("**/v1/jobs/billing/once", (route) => route.fetch().then(() => route.abort()), { times: 3 });
    await clickButton(page, "Run now…");
    await clickButton(page, "Run now");
    await waitForText(page, "The server is not responding");
    await clickButton(page, "Run now");
    await waitForState(page, "succeeded");
    assert.equal((await cluster.rest("GET", "runs?tenant=billing&job=once")).items.length, 1);
  });

  it("can start a run after an error, and starts a second one from a new dialog", async () => {
    await cluster.submit("billing/twice", { tasks: [fake("main")] }, {});
    const page = await suite.visit("");
    await page.route(/with_spec/, (route) => route.fulfill({ status: 503 }), { times: 1 });
    await page.route("**/v1/jobs/billing/twice", (route) => route.fetch().then(() => route.abort()), { times: 3 });
    await page.goto(`${cluster.url}/jobs/billing/twice`);
    await clickButton(page, "Run now…");
    await clickButton(page, "Run now");
    await waitForText(page, "The server is not responding");
    await clickButton(page, "Close");
    await submitAction(page, "Run now");
    assert.equal((await cluster.rest("GET", "runs?tenant=billing&job=twice")).items.length, 2);
  });

  it("marks a backfilled day as successful, and days beyond the loaded runs as not loaded", async () => {
    const page = await suite.visit("", { viewport: { width: 1280, height: 720 } });
    const ms = Date.now();
    const items = ["succeeded", "failed"].map((status) => ({ status, logical_date_ms: ms, created_ms: ms }));
    await page.route(/page_size=1000/, (route) => route.fulfill({ json: { items, next_page_token: "more" } }));
    await page.goto(`${cluster.url}/jobs/billing/invoices`);
    assert.equal(await page.locator(".calendar a").getAttribute("class"), "good");
    assert.ok((await page.locator(".calendar .not-loaded").count()) > 170);
    assert.ok(
      await page.locator(".calendar").evaluate((box) => box.scrollWidth - box.scrollLeft - box.clientWidth < 2),
    );
  });

  it("stops polling in a hidden tab", async () => {
    const page = await suite.visit("nodes");
    const topicsWhen = (hidden) =>
      new Promise((resolve) => {
        MessagePort.prototype.postMessage = ({ topics }) => resolve(topics.length);
        Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
      });
    assert.equal(await page.evaluate(topicsWhen, true), 0);
    assert.ok((await page.evaluate(topicsWhen, false)) > 0);
  });

  it("drains a node", async () => {
    const page = await suite.visit("nodes?node=ams-01");
    await submitAction(page, "Drain");
    await waitForText(page, "by olivia");
    await checkPage(page, "node");
    await clickButton(page, "Undrain");
    await until("the drain to be removed", async () => !(await cluster.rest("GET", "nodes/ams-01")).drain);
  });

  it("tests a channel, and resends an undelivered notification", async () => {
    const page = await suite.visit("notifications");
    await submitAction(page, "Send a test", { channel: "chat" });
    await waitForText(page, "has no channel");
    await cluster.addChannel("chat");
    await clickButton(page, "Resend");
    await waitForText(page.getByRole("row", { name: "chat" }), /^delivered/);
  });

  it("shows what a transfer skipped or altered", async () => {
    const outputs = "skipped=2\\naltered=0\\nwarnings=skipped a: it is a FIFO | skipped b: it is a socket\\n";
    const tasks = [shell("copy", `printf '${outputs}' > "$BERTH_OUTPUT"`)];
    const page = await suite.visit(`runs/${await cluster.submit("billing/copy", { tasks })}?task=copy`);
    await waitForText(page.locator(".warnings strong"), "2 skipped, 0 altered");
    await waitForText(page.locator(".warnings li").last(), "skipped b: it is a socket");
    await checkPage(page, "warnings", COLOR_SCHEMES);
  });

  it("escapes untrusted text", async () => {
    const name = "w".repeat(63);
    const params = { constructor: { description: XSS_PAYLOAD, default: "x" } };
    const tasks = [
      shell("constructor", 'echo "$BERTH_PARAM_CONSTRUCTOR" >&2; exit 1'),
      fake(name, {}, { after: ["constructor"] }),
    ];
    await cluster.submit(`billing/${name}`, { params, tasks, schedule: { cron: "0 0 29 2 *" } }, {});
    const page = await suite.visit(`jobs/billing/${name}?tab=spec`);
    const assertEscaped = async (within) => {
      await waitForText(page.locator(within), XSS_PAYLOAD);
      assert.equal(await page.locator("main img, main script").count(), 0);
    };
    await submitAction(page, "Pause", { note: XSS_PAYLOAD });
    await assertEscaped(".note");
    await clickButton(page, "Resume");
    await submitAction(page, "Run now", { constructor: `${XSS_PAYLOAD} שלום ${"x".repeat(300)}` });
    for (const selector of [".log", ".properties", ".note"]) await assertEscaped(selector);
    await page.getByRole("link", { name: "Graph" }).click();
    await checkPage(page, "xss");
    await page.goto(`${page.url()}&task=${encodeURIComponent(XSS_PAYLOAD)}`);
    await assertEscaped("h2");
    await page.goto(`${cluster.url}/audit`);
    await assertEscaped("table");
    await page.goto(`${cluster.url}/jobs/%E0%A4%A/..%2F..%2Ftokens`);
    await page.getByRole("alert").waitFor();
  });

  it("supports keyboard navigation", async () => {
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

  it("shows a viewer only permitted actions, and asks for a token again when the session has expired", async () => {
    const page = await suite.open(cluster.url, await cluster.newToken("billing/vera", "viewer"));
    await checkPage(page, "viewer");
    assert.doesNotMatch(await page.locator("body").innerText(), /Nodes|Audit|analytics|not visible/);
    await page.getByRole("link", { name: "invoices" }).first().click();
    assert.ok(await page.getByRole("button", { name: "Run now" }).isDisabled());
    await cluster.berth("token revoke billing/vera");
    await waitForText(page, "Your session has ended");
    await signIn(page, await cluster.newToken("billing/brief", "viewer", "--expires 8s"));
    await waitForText(page, "Your session has ended");
    await signIn(page, cluster.token);
    await page.getByRole("heading", { name: "invoices" }).waitFor();
  });
});
