import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { checkPage, setUp, waitForText } from "./support/browser.js";
import { fake } from "./support/cluster.js";

const report = (params) => ({
  for_each_tenant: { params },
  schedule: { cron: "0 6 29 2 *" },
  params: { region: { type: "text" } },
  tasks: [fake("work")],
});
const VALUES = { acme: { region: "eu" }, globex: { region: "us" } };

describe("a job template", () => {
  const suite = setUp(async (cluster) => {
    await cluster.addServer();
    await cluster.addTenant("customers");
    for (const name of ["acme", "globex", "initech"]) await cluster.output(`tenant apply ${name} --parent customers`);
    await cluster.submit("customers/report", report(VALUES), {});
    for (const tenant of Object.keys(VALUES)) await cluster.submit(`${tenant}/report`);
    await cluster.submit("acme/other", { tasks: [fake("work")] });
  });

  it("shows the runs of all tenants, and a blocked tenant until it catches up", async () => {
    const page = await suite.visit("jobs/customers/report");
    const [tenants, runs] = ["Tenants", "Runs"].map((name) => page.getByRole("group", { name, exact: true }));
    await waitForText(page, "for_each_tenant.params.initech.region");
    for (const job of ["acme/report", "globex/report"]) await runs.getByText(job).waitFor();
    assert.equal(await runs.getByText("acme/other").count(), 0);
    assert.equal(await page.getByRole("button", { name: "Run now" }).count(), 0);
    await checkPage(page, "template");

    await suite.cluster.submit("customers/report", report({ ...VALUES, initech: { region: "apac" } }), {});
    await tenants.getByRole("link", { name: "initech" }).click();
    await waitForText(page, "This job is an instance of the template");
    await checkPage(page, "instance");
  });

  it("pages its instances, and hides them from a child", async () => {
    const { cluster } = suite;
    const path = "jobs/customers/report/instances?page_size=2";
    const first = await cluster.rest("GET", path);
    const second = await cluster.rest("GET", `${path}&page_token=${first.next_page_token}`);
    const names = [first, second].map(({ items }) => items.map(({ tenant }) => tenant));
    assert.deepEqual(names, [["acme", "globex"], ["initech"]]);
    const token = await cluster.newToken("acme/ann", "admin");
    assert.equal((await cluster.request("GET", path, { token })).status, 403);
  });
});
