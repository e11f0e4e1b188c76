import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { checkPage, clickButton, setUp, waitForText } from "./support/browser.js";
import { fake } from "./support/cluster.js";
import { setUpLake } from "./support/lake.js";

const COLOR_SCHEMES = ["dark", "light"];
const WEEK = "from=2026-03-01T00:00&until=2026-03-08T00:00";

const lane = (page, job) => page.getByRole("button", { name: `Trace ${job}:` });
const waitForTrace = (page, name) => page.getByRole("heading", { name, exact: true }).waitFor();
const waitForState = (page, state) => waitForText(page.locator(".heading [role=status]"), state);

/** Returns the first four cells of each trace row. */
function rows(page) {
  const texts = (rows) =>
    rows.map((row) =>
      [...row.cells]
        .slice(0, 4)
        .map((cell) => cell.textContent)
        .join(" "),
    );
  return page.getByRole("group", { name: "Trace" }).locator("tbody tr").evaluateAll(texts);
}

async function trace(page, text) {
  await page.getByRole("searchbox").fill(text);
  await clickButton(page, "Trace");
}

describe("lineage", () => {
  let cluster;
  const suite = setUp((created) => setUpLake((cluster = created)));

  it("traces a window by click, by keyboard and by URI", async () => {
    // A UTC day is the same window in every browser time zone.
    const page = await suite.visit(`lineage?${WEEK}`, { timezoneId: "Pacific/Auckland" });
    const { width } = await lane(page, "analytics/daily").boundingBox();
    await lane(page, "analytics/daily").click({ position: { x: (width * 2.9) / 7, y: 32 } });
    await waitForTrace(page, "analytics/daily 2026-03-03");
    assert.deepEqual(await rows(page), [
      "upstream analytics/ingest 2026-03-03T00..2026-03-03T23 fresh",
      "upstream analytics/clean 2026-03-03T00..2026-03-03T23 fresh",
      "selected analytics/daily 2026-03-03 fresh",
      "downstream billing/invoices 2026-03-03 fresh",
    ]);
    await page.keyboard.press("ArrowRight");
    await waitForTrace(page, "analytics/daily 2026-03-04");
    await lane(page, "analytics/ingest").press("Enter");
    await waitForTrace(page, "analytics/ingest 2026-03-04T00");
    await trace(page, "/lake/raw/2026/03/02/05/a.json");
    await waitForTrace(page, "analytics/ingest 2026-03-02T05");
    assert.equal(await page.locator(".bands path").count(), 3);
    await trace(page, "/elsewhere/a.json");
    await waitForText(page.getByRole("alert"), "No visible job declares");
    await page.setViewportSize({ width: 400, height: 800 });
    await trace(page, "clean 2026-03");
    await page.getByRole("group", { name: "Trace" }).waitFor();
    await checkPage(page, "lineage-phone");
  });

  it("shows stale windows, and repairs them after a dry run", async () => {
    const page = await suite.visit("jobs/analytics/ingest");
    await page.getByRole("link", { name: "Show lineage" }).click();
    await waitForTrace(page, "analytics/ingest 2026-03-07T23");
    await trace(page, "daily 2026-03-02");
    await waitForTrace(page, "analytics/daily 2026-03-02");
    const again = { start: true, as_of: "2026-03-02T06:00:00Z" };
    const run = await cluster.waitForRun(await cluster.submit("analytics/ingest", undefined, again));
    await page.getByRole("button", { name: "Trace billing/invoices: 7 windows materialized, 1 stale" }).waitFor();
    await checkPage(page, "lineage", COLOR_SCHEMES);
    await page.goto(`${cluster.url}/runs/${run}`);
    await page.getByRole("link", { name: "Show lineage" }).click();
    await page.getByRole("link", { name: "2026-03-02T05" }).nth(1).click();
    await waitForTrace(page, "analytics/clean 2026-03-02T05");
    await clickButton(page, "Repair…");
    await waitForText(page.getByRole("dialog"), "This rebuilds 3 windows");
    await checkPage(page, "dry-run");
    assert.deepEqual((await cluster.rest("GET", "batches")).items, []);
    await clickButton(page.getByRole("dialog"), "Repair");
    await waitForText(page, "1 running");
    await clickButton(page, "Pause");
    await waitForState(page, "paused");
    await checkPage(page, "repair", COLOR_SCHEMES);
    const viewer = await suite.open(page.url(), await cluster.newToken("analytics/vera", "viewer"));
    await waitForText(viewer, "And 1 window in tenants that you cannot access");
    assert.ok(await viewer.getByRole("button", { name: "Resume" }).isDisabled());
    cluster.open("clean");
    await clickButton(page, "Resume");
    await waitForText(page.getByRole("region", { name: "Report" }), "3 of 3 windows rebuilt");
    await page.getByRole("link", { name: "Batches" }).first().click();
    await waitForText(page.getByRole("group", { name: "Batches" }), "succeeded");
    await checkPage(page, "batches");
    const datasets = (await cluster.rest("GET", "datasets")).items;
    assert.deepEqual(
      datasets.flatMap((dataset) => dataset.stale_ranges),
      [],
    );
  });

  it("lists the events of a job with their runs", async () => {
    await cluster.submit("billing/orders", { events: { names: "order" }, tasks: [fake("load")] }, {});
    const page = await suite.visit("jobs/billing/orders");
    await waitForText(page, "No events yet");
    await cluster.rest("POST", "events/billing/order", { id: "order-1042", data: "/in/1042.csv" });
    const link = page.getByRole("row", { name: "order-1042" }).getByRole("link");
    await link.waitFor();
    await checkPage(page, "events");
    assert.equal(await page.getByRole("link", { name: "Show lineage" }).count(), 0);
    await link.click();
    await waitForText(page.locator(".properties"), /^events$/);
  });
});
