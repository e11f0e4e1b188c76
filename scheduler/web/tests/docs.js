import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { checkPage, setUp, waitForText } from "./support/browser.js";

describe("the documentation", () => {
  const suite = setUp((cluster) => cluster.addServer());

  it("can be read and searched without signing in", async () => {
    const page = await suite.open(suite.cluster.url);
    await page.getByRole("link", { name: "Documentation" }).click();
    await page.getByLabel("Pages").getByText("Fan out over many tasks").click();
    await page.waitForURL("**/docs/guides/fan-out.html");
    await checkPage(page, "docs-guide", ["light", "dark"]);

    await page.keyboard.type("/one survivor");
    await waitForText(page, "Backup, restore and disaster recovery › Recover from one survivor");
    await checkPage(page, "docs-search");
    await page.keyboard.press("Enter");
    await page.waitForURL("**/docs/guides/disaster-recovery.html#recover-from-one-survivor");
    await page.setViewportSize({ width: 390, height: 800 });
    await checkPage(page, "docs-phone");
  });

  it("shows images, also on a phone", async () => {
    const viewport = { width: 390, height: 800 };
    const page = await suite.open(`${suite.cluster.url}/docs/images/`, null, { viewport });
    await page.getByRole("img", { name: "Overview" }).evaluate((image) => image.decode());
    await checkPage(page, "docs-images");
  });

  it("serves the paths that messages refer to, and no others", async () => {
    const statuses = { docs: 200, "docs/guides/access-control.md": 200, "docs/alerts/": 200, "docs/none.html": 404 };
    for (const [path, status] of Object.entries(statuses)) {
      assert.equal((await fetch(`${suite.cluster.url}/${path}`, { method: "HEAD" })).status, status, path);
    }
  });
});
