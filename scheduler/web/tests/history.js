import assert from "node:assert/strict";
import fs from "node:fs";
import { describe, it } from "node:test";

import { COLOR_SCHEMES, checkPage, clickButton, setUp, waitForText } from "./support/browser.js";
import { fake, shell, until } from "./support/cluster.js";

const DAY_MS = 86_400_000;
const PASSWORD = "correct-horse";

/** A pipeline that fails for the countries in the parameter `broken`. */
function sales(...extra) {
  const clean = `echo "cleaning $COUNTRY"; echo "$COUNTRY,42" > report.csv; case "$BERTH_PARAM_BROKEN" in *$COUNTRY*) exit 3; esac`;
  const env = { COUNTRY: "${task.value}", DB: "app:${secrets.db}" };
  return {
    params: { broken: { default: "none" } },
    tasks: [
      fake("list", { output: "country=fr\ncountry=de\ncountry=us/east\ncountry=0\n" }),
      shell("clean", clean, { after: ["list"], for_each: "${tasks.list.outputs.country}", env }),
      fake("publish", {}, { after: ["clean"] }),
      ...extra,
    ],
  };
}

describe("history", () => {
  let cluster, failed;
  const suite = setUp(async (created) => {
    cluster = created;
    await cluster.addServer();
    await cluster.addAgent("n1");
    await Promise.all([cluster.addTenant("acme", { cpu: 8000 }), cluster.addTenant("other")]);
    await cluster.rest("PUT", "secrets/acme/db", { value: PASSWORD });
    await cluster.submit("acme/serve", {
      tasks: [fake("main", { runs_for: "1h" }, { resources: { cpu: "3", memory: "1Gi" } })],
    });
    const run = async (spec, daysAgo, params) =>
      cluster.waitForRun(
        await cluster.submit("acme/sales", spec, {
          start: true,
          params,
          as_of: new Date(Date.now() - daysAgo * DAY_MS).toISOString(),
        }),
      );
    await run(sales(fake("legacy")), 3);
    failed = await run(sales(), 2, { broken: "de us/east" });
    await run(sales(), 1);
  });

  it("shows runs by tasks, and opens the log of a cell", async () => {
    const page = await suite.visit("jobs/acme/sales");
    await checkPage(page, "grid", COLOR_SCHEMES);
    const cells = (task) => page.getByRole("group", { name: task, exact: true }).getByRole("link");
    const states = (task) =>
      cells(task).evaluateAll((links) => links.map(({ title }) => title.match(/: ([a-z ]+)/)[1]));
    assert.deepEqual(await states("publish"), ["succeeded", "upstream failed", "succeeded"]);
    assert.deepEqual(await states("legacy"), ["succeeded"]);
    await page.locator(".bars a").last().focus();
    for (const key of ["ArrowDown", "ArrowDown", "ArrowLeft", "Enter"]) await page.keyboard.press(key);
    await waitForText(page.getByRole("log"), "cleaning de");
  });

  it("charts durations and the success rate", async () => {
    const page = await suite.visit("jobs/acme/sales?tab=charts");
    await waitForText(page.getByRole("figure", { name: "Success rate" }), "67%");
    assert.equal(await page.locator("canvas").count(), 4);
    await checkPage(page, "charts", COLOR_SCHEMES);
  });

  it("collapses an array, and lists its failures first by value", async () => {
    const page = await suite.visit(`runs/${failed}`);
    await Promise.all([
      waitForText(page.locator(".properties"), "olivia"),
      waitForText(page, "Also failed: clean[us/east]"),
    ]);
    assert.deepEqual(await page.locator("a.item").allTextContents(), ["clean[de]", "clean[us/east]"]);
    await clickButton(page, "clean × 4");
    await waitForText(page, "clean[fr]");
    await checkPage(page, "array", COLOR_SCHEMES);
    const values = [];
    for (let token = ""; token !== null;) {
      const reply = await cluster.rest(
        "GET",
        `runs/${failed}/tasks?task=clean&failures_first=true&page_size=1&page_token=${token}`,
      );
      values.push(reply.items[0].value);
      token = reply.next_page_token;
    }
    assert.deepEqual(values, ["de", "us/east", "fr", "0"]);
    assert.deepEqual(
      await page.locator("a.item").allTextContents(),
      values.map((value) => `clean[${value}]`),
    );
  });

  it("prints and accepts the same names in the CLI", async () => {
    assert.match(
      await cluster.output(`run show ${failed} --tasks`),
      /started by +olivia[\s\S]*clean\[us\/east\] +failed/,
    );
    for (const [name, value] of Object.entries({ "us/east": "us/east", 0: "0", 1: "de" }))
      assert.equal(await cluster.output(`logs ${failed} --task clean[${name}]`), `cleaning ${value}\n`);
    await assert.rejects(cluster.output(`why ${failed}/clean[us/west]`), /task clean\[us\/west\] not found/);
  });

  it("shows a task's outputs, command, resources and files", async () => {
    const page = await suite.visit(`runs/${failed}?task=list&panel=outputs`);
    const open = (name) => page.getByRole("link", { name, exact: true }).click();
    await waitForText(page.locator(".entries"), "us/east");
    for (const name of ["clean[de]", "Command"]) await open(name);
    await waitForText(page, "COUNTRY=de DB=app:${secrets.db}");
    assert.ok(!(await page.content()).includes(PASSWORD));
    await checkPage(page, "command");
    await open("Resources");
    await waitForText(page, "64 MiB");
    for (const name of ["Files", "work/", "report.csv"]) await open(name);
    await waitForText(page.locator(".preview"), "de,42");
    await checkPage(page, "files");
    const [download] = await Promise.all([page.waitForEvent("download"), clickButton(page, "Download")]);
    assert.equal(fs.readFileSync(await download.path(), "utf8"), "de,42\n");
  });

  it("charts the usage of a tenant and of a node", async () => {
    const latest = async () => (await cluster.rest("GET", "tenants/acme/usage")).samples.at(-1);
    await until("a sample", async () => (await latest())?.cpu.requested >= 3000);
    for (const [path, legend] of [
      ["tenants", /Requested3[.\d]*Limit8/],
      ["nodes?node=n1", /Requested3[.\d]*Capacity16/],
    ]) {
      const page = await suite.visit(path);
      await waitForText(page.getByRole("figure", { name: "CPU" }), legend);
      await checkPage(page, `usage-${path.split("?")[0]}`);
    }
  });

  it("hides all of this from other tenants", async () => {
    const token = await cluster.newToken("other/eve", "admin");
    const status = async (method, path, body) => (await cluster.request(method, path, { token, body })).status;
    for (const path of ["jobs/acme/sales/grid", "tenants/acme/usage", "nodes/n1/usage"])
      assert.equal(await status("GET", path), 403, path);
    for (const part of ["command", "usage"])
      assert.equal(await status("GET", `runs/${failed}/${part}?task=clean`), 404);
    assert.equal(await status("POST", "files", { task: { run: failed, task: "clean" } }), 404);
    assert.equal(await status("PUT", "connections/acme/crm"), 403);
  });
});
