import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { inspect, sees, setUp } from "./support/browser.js";

describe("the documentation", () => {
  const suite = setUp((cluster) => cluster.addServer());

  it("can be read and searched without signing in", async () => {
    const page = await suite.open(suite.cluster.url);
    await page.getByRole("link", { name: "Documentation" }).click();
    await page.getByLabel("Pages").getByText("Fan-out").click();
    await page.waitForURL("**/docs/guides/fan-out.html");
    await inspect(page, "docs-guide", ["light", "dark"]);

    await page.keyboard.type("/one survivor");
    await sees(page, "Backup and recovery › Recover from one survivor");
    await inspect(page, "docs-search");
    await page.keyboard.press("Enter");
    await page.waitForURL("**/docs/recovery.html#recover-from-one-survivor");
    await page.setViewportSize({ width: 390, height: 800 });
    await inspect(page, "docs-phone");
  });

  it("answers the names that messages use, and no others", async () => {
    const statuses = { docs: 200, "docs/access.md": 200, "docs/alerts/": 200, "docs/none.html": 404 };
    for (const [path, status] of Object.entries(statuses)) {
      assert.equal((await fetch(`${suite.cluster.url}/${path}`, { method: "HEAD" })).status, status, path);
    }
  });
});
