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

describe("a job with labels and typed parameters", () => {
  const suite = setUp(async (cluster) => {
    await cluster.addServer();
    await cluster.rest("PUT", "calendars/default/de", { holidays: ["2027-01-01"] });
    await cluster.submit("default/export", EXPORT, {});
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
});
