import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { checkPage, setUp, waitForText } from "./support/browser.js";
import { until } from "./support/cluster.js";

const CUSTOMERS = process.env.BERTH_TEST_SIZE === "long" ? 10_000 : 1_500;
const BATCH_SIZE = 500;

const links = (page) => page.getByRole("group", { name: "Tenants", exact: true }).getByRole("link");
const waitForRows = (page, names) =>
  until(`the rows ${names}`, async () => (await links(page).allTextContents()).join() === names.join());

describe("the tenants page", () => {
  const suite = setUp(async (cluster) => {
    await cluster.addServer();
    const tenants = [
      { name: "shop" },
      { name: "shop-2" },
      { name: "west", parent: "shop" },
      { name: "acme", parent: "west" },
    ];
    await cluster.rest("POST", "tenants", { tenants });
  });

  it("indents children below their parent, and keeps the ancestors of a match", async () => {
    const page = await suite.visit("tenants");
    await waitForRows(page, ["default", "shop", "west", "acme", "shop-2"]);
    const offsets = await links(page).evaluateAll((all) => all.map((link) => link.getBoundingClientRect().x));
    const [, shop, west, acme, sibling] = offsets;
    assert.ok(shop < west && west < acme && sibling === shop, offsets.join());

    await page.getByLabel("Filter tenants").fill("CM");
    await waitForRows(page, ["shop", "west", "acme"]);
    await page.getByLabel("Filter tenants").fill("nobody");
    await waitForText(page, "No tenant matches");
  });

  it("drops a tenant that is erased through the REST API", async () => {
    const { cluster } = suite;
    await cluster.addTenant("leaver");
    const { id } = await cluster.rest("POST", "tenants/leaver/erase", { dry_run: true });
    const page = await suite.visit("tenants?q=leaver");
    await waitForRows(page, ["leaver"]);

    await cluster.rest("POST", "tenants/leaver/erase", { id });
    await waitForText(page, "No tenant matches");
    await until("the erasure", async () => (await cluster.rest("GET", "erasures/leaver")).state === "complete");
    assert.match((await cluster.rest("POST", "tenants/leaver/release", {})).warning, /host paths/);
  });

  it(`finds one of ${CUSTOMERS} tenants without rendering the others`, async () => {
    const customers = Array.from({ length: CUSTOMERS }, (_, index) => ({ name: `c${index}x`, parent: "west" }));
    while (customers.length) await suite.cluster.rest("POST", "tenants", { tenants: customers.splice(0, BATCH_SIZE) });

    const page = await suite.visit("tenants");
    await page.locator(`[aria-rowcount="${CUSTOMERS + 6}"]`).waitFor();
    assert.ok((await page.locator("tr, option").count()) < 100);
    await checkPage(page, "many-tenants");

    await page.getByRole("group", { name: "Tenants", exact: true }).evaluate((list) => list.scrollTo(0, 20_000));
    await page.getByLabel("Filter tenants").fill("c999x");
    await waitForRows(page, ["shop", "west", "c999x"]);

    await page.getByRole("textbox", { name: "Usage of" }).fill("c999x");
    await page.keyboard.press("Enter");
    await waitForText(page, "Usage of c999x");
  });
});
