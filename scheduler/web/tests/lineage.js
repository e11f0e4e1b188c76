import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { inspect, press, sees, setUp } from "./support/browser.js";
import { fake } from "./support/cluster.js";
import { lake } from "./support/lake.js";

const BOTH = ["dark", "light"];
const WEEK = "from=2026-03-01T00:00&until=2026-03-08T00:00";

const lane = (page, job) => page.getByRole("button", { name: `Trace ${job}:` });
const hasTraced = (page, name) => page.getByRole("heading", { name, exact: true }).waitFor();
const hasState = (page, state) => sees(page.locator(".heading [role=status]"), state);

/** The first four cells of each row of the trace. */
function rows(page) {
  const texts = (rows) => rows.map((row) => [...row.cells].slice(0, 4).map((cell) => cell.textContent).join(" "));
  return page.getByRole("group", { name: "Trace" }).locator("tbody tr").evaluateAll(texts);
}

async function trace(page, text) {
  await page.getByRole("searchbox").fill(text);
  await press(page, "Trace");
}

describe("lineage", () => {
  let cluster;
  const suite = setUp((made) => lake((cluster = made)));

  it("traces a window by a click, by keys and by its URI", async () => {
    // A day in UTC is the same window in each browser.
    const page = await suite.visit(`lineage?${WEEK}`, { timezoneId: "Pacific/Auckland" });
    const { width } = await lane(page, "analytics/daily").boundingBox();
    await lane(page, "analytics/daily").click({ position: { x: (width * 2.9) / 7, y: 32 } });
    await hasTraced(page, "analytics/daily 2026-03-03");
    assert.deepEqual(await rows(page), [
      "made from analytics/ingest 2026-03-03T00..2026-03-03T23 fresh",
      "made from analytics/clean 2026-03-03T00..2026-03-03T23 fresh",
      "this analytics/daily 2026-03-03 fresh",
      "read by billing/invoices 2026-03-03 fresh",
    ]);
    await page.keyboard.press("ArrowRight");
    await hasTraced(page, "analytics/daily 2026-03-04");
    await lane(page, "analytics/ingest").press("Enter");
    await hasTraced(page, "analytics/ingest 2026-03-04T00");
    await trace(page, "/lake/raw/2026/03/02/05/a.json");
    await hasTraced(page, "analytics/ingest 2026-03-02T05");
    assert.equal(await page.locator(".bands path").count(), 3);
    await trace(page, "/elsewhere/a.json");
    await sees(page.getByRole("alert"), "No job that you see declares");
    await page.setViewportSize({ width: 400, height: 800 });
    await trace(page, "clean 2026-03");
    await page.getByRole("group", { name: "Trace" }).waitFor();
    await inspect(page, "lineage-phone");
  });

  it("shows what has become stale, and repairs it after a dry run", async () => {
    const page = await suite.visit("jobs/analytics/ingest");
    await page.getByRole("link", { name: "Show lineage" }).click();
    await hasTraced(page, "analytics/ingest 2026-03-07T23");
    await trace(page, "daily 2026-03-02");
    await hasTraced(page, "analytics/daily 2026-03-02");
    const again = { start: true, as_of_ms: Date.parse("2026-03-02T06:00Z") };
    const run = await cluster.ended(await cluster.submit("analytics/ingest", undefined, again));
    await page.getByRole("button", { name: "Trace billing/invoices: 7 windows made, 1 stale" }).waitFor();
    await inspect(page, "lineage", BOTH);
    await page.goto(`${cluster.url}/runs/${run}`);
    await page.getByRole("link", { name: "Show lineage" }).click();
    await page.getByRole("link", { name: "2026-03-02T05" }).nth(1).click();
    await hasTraced(page, "analytics/clean 2026-03-02T05");
    await press(page, "Repair…");
    await sees(page.getByRole("dialog"), "This makes 3 windows");
    await inspect(page, "dry-run");
    assert.deepEqual((await cluster.rest("GET", "repairs")).items, []);
    await press(page.getByRole("dialog"), "Repair");
    await sees(page, "1 running");
    await press(page, "Pause");
    await hasState(page, "paused");
    await inspect(page, "repair", BOTH);
    const viewer = await suite.open(page.url(), await cluster.newToken("analytics/vera", "viewer"));
    await sees(viewer, "And 1 window of tenants that you do not see");
    assert.ok(await viewer.getByRole("button", { name: "Resume" }).isDisabled());
    cluster.open("clean");
    await press(page, "Resume");
    await sees(page.getByRole("region", { name: "Report" }), "3 of 3 windows made");
    await page.getByRole("link", { name: "Repairs" }).click();
    await sees(page.getByRole("group", { name: "Repairs" }), "succeeded");
    await inspect(page, "repairs");
    const stages = (await cluster.rest("GET", "stages")).items;
    assert.deepEqual(stages.flatMap((stage) => stage.stale_spans), []);
  });

  it("lists the events of a job with their runs", async () => {
    await cluster.submit("billing/orders", { events: { names: "order" }, tasks: [fake("load")] }, {});
    const page = await suite.visit("jobs/billing/orders");
    await sees(page, "No event has come yet");
    await cluster.rest("POST", "events/billing/order", { id: "order-1042", data: "/in/1042.csv" });
    const link = page.getByRole("row", { name: "order-1042" }).getByRole("link");
    await link.waitFor();
    await inspect(page, "events");
    assert.equal(await page.getByRole("link", { name: "Show lineage" }).count(), 0);
    await link.click();
    await sees(page.locator(".facts"), /^events$/);
  });
});
