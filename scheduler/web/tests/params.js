import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { checkPage, clickButton, setUp, waitForText } from "./support/browser.js";
import { fake } from "./support/cluster.js";

const EXPORT = {
  description: "Exports the orders of each region.",
  owner: "ann@example.com",
  labels: { team: "data" },
  schedule: { cron: "0 6 * * *", business_days: { calendar: "de", of_month: -1 } },
  params: {
    regions: { type: "list", default: ["de"] },
    mode: { type: "choice", options: ["full", "delta"], default: "delta" },
    rate: { type: "float", default: 1 },
    since: { type: "timestamp", default: "${run.logical_date-1d}" },
  },
  tasks: [fake("work")],
};

const QUERY = "select 1 -- every row\nwhere false";
const REPORT = {
  params: {
    query: { type: "text" },
    settings: { type: "json", default: "{}" },
    suffix: { type: "text", default: "-draft" },
    mode: { type: "choice", options: ["full", "delta"], default: "delta" },
    since: { type: "timestamp", default: "2026-01-01T00:00:07Z" },
  },
  tasks: ["layer4_model_12", "int_marketing__campaign_memberships_joined_to_accounts"].map((name) => fake(name)),
};

describe("a job with labels and typed parameters", () => {
  const suite = setUp(async (cluster) => {
    await cluster.addServer();
    await cluster.rest("PUT", "calendars/default/de", { holidays: ["2027-01-01"] });
    await cluster.submit("default/export", EXPORT, {});
    await cluster.submit("default/report", REPORT, {});
    await cluster.submit("default/other", { tasks: [fake("work")] }, {});
  });

  it("is found by a label, and starts with the values of the form", async () => {
    const page = await suite.visit("jobs", { timezoneId: "Europe/Berlin" });
    await waitForText(page, "default/other");
    await page.getByLabel("Label selector").fill("team in (data)");
    await page.keyboard.press("Enter");
    await page.getByText("default/other").waitFor({ state: "detached" });
    await page.getByText("default/export").click();
    await waitForText(page, EXPORT.description);
    await checkPage(page, "labels");
    await clickButton(page, "Run now…");
    const dialog = page.getByRole("dialog");
    const typed = { regions: "a b\nc,d\n", rate: "0.25", since: "2026-07-01T02:00" };
    for (const [name, value] of Object.entries(typed)) await dialog.locator(`[name=${name}]`).fill(value);
    await dialog.locator("[name=mode]").selectOption("full");
    await checkPage(page, "parameters");
    await clickButton(dialog, "Run now");
    await page.waitForURL(/runs\//);
    const [run] = (await suite.cluster.rest("GET", "runs?selector=team")).items;
    const expected = { regions: '["a b","c,d"]', mode: "full", rate: "0.25", since: "2026-07-01T00:00:00Z" };
    assert.deepEqual(run.params, expected);
  });

  it("starts with multiline values and a logical date, and again with the same parameters", async () => {
    const page = await suite.visit("jobs/default/report", { timezoneId: "Europe/Berlin" });
    const dialog = page.getByRole("dialog");
    const submit = async (label) => {
      const before = page.url();
      await clickButton(dialog, label);
      await page.waitForURL((url) => url.href !== before);
      return suite.cluster.rest("GET", new URL(page.url()).pathname.slice(1));
    };

    await clickButton(page, "Run now…");
    const typed = { query: QUERY, settings: '{\n  "a": 1\n}', suffix: "", since: "2026-07-01T02:00:07" };
    for (const [name, value] of Object.entries(typed)) await dialog.locator(`[name=${name}]`).fill(value);
    await dialog.locator("[name=mode]").selectOption("full");
    await dialog.getByLabel("Logical date").fill("2026-03-01 06:00");
    const first = await submit("Run now");
    assert.deepEqual([first.params.query, first.params.suffix], [QUERY, ""]);
    assert.deepEqual(JSON.parse(first.params.settings), { a: 1 });
    assert.equal(first.logical_date_ms, Date.parse("2026-03-01T06:00:00Z"));

    await clickButton(page, "Run again…");
    assert.equal(await dialog.locator("[name=query]").inputValue(), QUERY);
    await checkPage(page, "run-again");
    const second = await submit("Run again");
    assert.notEqual(second.id, first.id);
    assert.deepEqual([second.params, second.logical_date_ms], [first.params, first.logical_date_ms]);
  });

  it("shows whole task names in its graph", async () => {
    const page = await suite.visit("jobs/default/report?tab=graph");
    for (const { name } of REPORT.tasks) {
      const label = page.locator(`[data-name="${name}"] b`);
      assert.ok(await label.evaluate((node) => node.clientWidth > 0 && node.scrollWidth <= node.clientWidth), name);
    }
  });
});
