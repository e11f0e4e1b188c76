import assert from "node:assert/strict";
import fs from "node:fs";
import { describe, it } from "node:test";

import { COLOR_SCHEMES, checkPage, setUp, waitForText } from "./support/browser.js";
import { shell } from "./support/cluster.js";

const FLOWS = `import logging

import berth

task = berth.task(exec={"command": ["python3"]}, retry={"max_attempts": 1})
RATES = {"EUR": 1.0, "USD": 0.92}  # <b>Francs</b> are missing.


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


@berth.job
def prices():
    ids = orders()
    ids >> convert.map(["EUR", "CHF"])
    with berth.if_(ids[0] > 1000):
        rebuild()
`;
const FAILING_LINE = FLOWS.split("\n").indexOf("    return RATES[currency]") + 1;
const EXCEPTION = "KeyError: 'CHF'";

describe("a Python job", () => {
  let cluster, run;
  const suite = setUp(async (created) => {
    cluster = created;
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

  it("filters the log by level, and links a traceback to the version that ran", async () => {
    const page = await suite.visit(`runs/${run}`);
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
    await waitForText(page, "# <b>Francs</b> are missing.");
    await checkPage(page, "source", COLOR_SCHEMES);
    await page.goto(`${cluster.url}/jobs/default/prices?tab=source`);
    await waitForText(page, "RATES.get(currency)");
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
