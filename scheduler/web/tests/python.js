import assert from "node:assert/strict";
import fs from "node:fs";
import { describe, it } from "node:test";

import { COLOR_SCHEMES, checkPage, setUp, waitForText } from "./support/browser.js";
import { shell, until } from "./support/cluster.js";

const FLOWS = `import logging

import berth

task = berth.task(exec={"command": ["python3"]}, retry={"max_attempts": 1})
RATES = {"EUR": 1.0, "USD": 0.92}


@task
def orders():
    return list(range(20_000))


@task
def convert(currency: str) -> float:
    logging.info("converting %s", currency)
    logging.warning("the rates are a day old")
    return RATES[currency]


@task
def rebuild():
    pass


@task
def logo():
    logging.warning("using the default", stack_info=True)
    return b"GIF89a"


@berth.job(notify="ops")
def prices():
    logo()
    ids = orders()
    ids >> convert.map(["EUR", "CHF"])
    with berth.if_(ids[0] > 1000):
        rebuild()  # <b>Markup</b> stays text.
`;
const FAILING_LINE = FLOWS.split("\n").indexOf("    return RATES[currency]") + 1;
const EXCEPTION = "KeyError: 'CHF'";

describe("a Python job", () => {
  let cluster, run, messages;
  const suite = setUp(async (created) => {
    cluster = created;
    messages = await cluster.addChannel("ops");
    await cluster.addServer();
    await cluster.addAgent("n1");
    fs.mkdirSync(cluster.path("project"));
    const apply = (text) => {
      fs.writeFileSync(cluster.path("project/flows.py"), text);
      return cluster.output(`job apply ${cluster.path("project/flows.py")}`);
    };
    await apply(FLOWS);
    run = await cluster.waitForRun(await cluster.submit("default/prices"));
    await apply(FLOWS.replace("RATES[currency]", "RATES.get(currency)"));
  });

  it("gives the exception in lists and in the CLI", async () => {
    const page = await suite.visit("runs");
    await waitForText(page, `convert: ${EXCEPTION}`);
    await checkPage(page, "exception", COLOR_SCHEMES);
    assert.match(await cluster.output("run list"), /convert: KeyError: 'CHF'/);
    assert.match(await cluster.output(`run show ${run}`), /failed\(exit code 1\): KeyError: 'CHF'/);
  });

  it("gives the exception in a notification", async () => {
    const { type, data } = await until("a notification", () => messages[0]);
    assert.equal(type, "berth.job.failed");
    assert.ok(data.title.endsWith(EXCEPTION), data.title);
    // The message also quotes the log, so the exception alone would prove nothing.
    assert.match(data.text, /convert.*failed\(exit code 1\): KeyError: 'CHF'/);
  });

  it("filters the log by level, and links a traceback to the version that ran", async () => {
    const page = await suite.visit(`runs/${run}`, { viewport: { width: 1440, height: 1200 } });
    await waitForText(page.getByRole("region", { name: "Failure cause" }), `convert[CHF]: ${EXCEPTION}`);
    const log = page.getByRole("log");
    await waitForText(log, "converting CHF");
    await page.getByRole("link", { name: "Warning", exact: true }).press("Enter");
    await log.getByText("converting CHF").waitFor({ state: "detached" });
    await Promise.all([waitForText(log, "a day old"), waitForText(log, EXCEPTION)]);
    await checkPage(page, "log-levels", COLOR_SCHEMES);
    await log.getByRole("link", { name: `"flows.py", line ${FAILING_LINE}` }).press("Enter");
    const line = page.locator(".source:focus [aria-current=true]");
    await waitForText(line, "RATES[currency]");
    await waitForText(line.locator(".hljs-keyword"), "return");
    await waitForText(page, "# <b>Markup</b> stays text.");
    await page.evaluate(() => scrollTo(0, 0));
    await checkPage(page, "source", COLOR_SCHEMES);
    await page.goto(`${cluster.url}/jobs/default/prices?tab=source`);
    await waitForText(page, "RATES.get(currency)");
  });

  it("shows the source beside the timeline and the graph, without scrolling", async () => {
    for (const [view, name] of Object.entries({ "": "Tasks", graph: "Graph" })) {
      const page = await suite.visit(`runs/${run}?panel=source&view=${view}`);
      await waitForText(page.getByRole("region", { name: "Failure cause" }), "return RATES[currency]");
      await waitForText(page, "Source of convert[CHF]");

      const tasks = await page.getByRole("group", { name, exact: true }).boundingBox();
      const source = await page.locator(".source").boundingBox();
      assert.ok(source.x >= tasks.x + tasks.width, name);
      assert.ok(source.y + 15 * 20 <= 900, `fewer than 15 lines are in view below ${source.y}`);
      assert.equal(await page.evaluate(() => scrollY), 0);
    }
  });

  it("scrolls to the details of a chosen task on a phone", async () => {
    const page = await suite.visit(`runs/${run}`, { viewport: { width: 400, height: 700 } });
    await waitForText(page.getByRole("log"), EXCEPTION);
    await waitForText(page.getByRole("region", { name: "Failure cause" }), "return RATES[currency]");
    assert.equal(await page.evaluate(() => scrollY), 0);

    await page.getByRole("link", { name: "logo" }).click();
    const heading = page.getByRole("heading", { name: "Log of logo" });
    await until("the details to be in view", async () => (await heading.boundingBox()).y < 420);
  });

  it("keeps the source from viewers", async () => {
    const token = await cluster.newToken("default/vera", "viewer");
    const page = await suite.open(`${cluster.url}/runs/${run}?panel=source`, token);
    await waitForText(page, "source requires the submitter role");
    const { spec } = await cluster.rest("GET", `runs/${run}?with_spec=true`);
    for (const query of ["", "?path=flows.py"]) {
      const path = `blobs/${spec.upload.replace(".", "/")}${query}`;
      assert.equal((await cluster.request("GET", path, { token })).status, 403);
    }
  });

  it("previews a large result, and quotes the condition of a skipped task", async () => {
    const page = await suite.visit(`runs/${run}?task=orders&panel=outputs`);
    await Promise.all([waitForText(page, "length 20,000"), waitForText(page, "[0, 1, 2, ")]);
    await page.getByRole("link", { name: "rebuild" }).press("Enter");
    await waitForText(page, "Skipped: ids[0] > 1000 is false");
  });

  it("previews a small binary result, and links frames that have absolute paths", async () => {
    const page = await suite.visit(`runs/${run}?task=logo&panel=outputs`);
    await waitForText(page, "b'GIF89a'");
    await page.getByRole("link", { name: "Log", exact: true }).press("Enter");
    await page.getByRole("log").getByRole("link", { name: "/flows.py" }).press("Enter");
    await waitForText(page.locator(".source [aria-current=true]"), "using the default");
  });

  it("shows the preview of a table, and survives a malformed one", async () => {
    const writer = (name, preview) =>
      shell(name, `printf '%s\\n' berth-result=x 'berth-preview=${JSON.stringify(preview)}' > $BERTH_OUTPUT`);
    const table = { columns: ["currency", "total"], types: ["str", "float64"], rows: [["CHF", "12.5"]] };
    const tasks = [
      writer("frame", { type: "DataFrame", shape: [1200, 2], ...table }),
      writer("odd", { type: { a: 1 }, shape: "x", types: [null], rows: [7] }),
    ];
    const id = await cluster.waitForRun(await cluster.submit("default/tables", { tasks }));
    const page = await suite.visit(`runs/${id}?task=frame&panel=outputs`);
    await waitForText(page, "1,200 rows × 2 columns");
    await page.getByRole("cell", { name: "12.5", exact: true }).waitFor();
    await checkPage(page, "result", COLOR_SCHEMES);
    await page.getByRole("link", { name: "odd" }).press("Enter");
    await waitForText(page, '{"a":1}');
  });
});
