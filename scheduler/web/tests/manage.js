import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { COLOR_SCHEMES, checkPage, clickButton, setUp, submitAction, waitForText } from "./support/browser.js";
import { fake, shell } from "./support/cluster.js";

describe("credentials and bulk actions", () => {
  let cluster;
  const suite = setUp(async (created) => {
    cluster = created;
    await cluster.addServer();
    await cluster.addAgent("n1");
    await cluster.addTenant("acme");
  });
  const list = async (path, field) => (await cluster.rest("GET", path)).items.map((item) => item[field]);
  const selectAll = (page) => page.getByLabel("Select all loaded rows").check();

  /** Checks the value that a task receives for a template. */
  async function assertValue(template, value) {
    const tasks = [shell("check", `test "$VALUE" = '${value}'`, { env: { VALUE: template } })];
    const run = await cluster.waitForRun(await cluster.submit("acme/check", { tasks }));
    assert.equal((await cluster.rest("GET", `runs/${run}`)).status, "succeeded");
  }

  it("adds and updates a secret, and reports which ones it could not delete", async () => {
    await cluster.rest("PUT", "secrets/acme/unused", { value: "whatever" });
    const page = await suite.visit("secrets?tenant=acme");
    await submitAction(page, "Add secret", { name: "db/key", value: "outdated" });
    await waitForText(page, "db/key");
    await submitAction(page, "Update", { value: "first\nsecond" });
    await assertValue("${secrets.db/key}", "first\nsecond");
    await selectAll(page);
    for (const name of ["Delete…", "Delete"]) await clickButton(page, name);
    await waitForText(page.getByRole("alert"), /Done for 1 of 2 secrets.*acme.db.key: .*used by these jobs: check/);
    await checkPage(page, "partial-failure", COLOR_SCHEMES);
    assert.deepEqual(await list("secrets", "name"), ["db/key"]);
    await page.getByLabel("Force").check();
    await clickButton(page, "Delete");
    await waitForText(page, "No secrets yet");
  });

  it("validates, adds and updates a connection", async () => {
    const page = await suite.visit("connections?tenant=acme");
    await clickButton(page, "Add connection…");
    const fill = (name, value) => page.locator(`dialog [name=${name}]`).fill(value);
    for (const field of Object.entries({ name: "crm", endpoint: "db:5432/crm", secret: "outdated" }))
      await fill(...field);
    await clickButton(page, "Add connection");
    await waitForText(page.getByRole("alert"), "requires account");
    await checkPage(page, "connection-form", COLOR_SCHEMES);
    await fill("account", "app");
    await clickButton(page, "Add connection");
    await submitAction(page, "Update", { secret: "hunter22" });
    await assertValue("${connections.crm.user}:${connections.crm.password}", "app:hunter22");
    await checkPage(page, "connections");
  });

  it("creates a token only with the user's own, and revokes it", async () => {
    const page = await suite.visit("tokens?tenant=acme");
    await clickButton(page, "Create token…");
    await page.locator("dialog [name=name]").fill("ci");
    await page.getByLabel("Your own token").fill("berth_wrong");
    await clickButton(page, "Create token");
    await page.getByRole("alert").waitFor();
    await page.getByLabel("Your own token").fill(cluster.token);
    await clickButton(page, "Create token");
    const token = await page.getByLabel("New token").inputValue();
    assert.equal((await cluster.request("GET", "whoami", { token })).body.subject, "acme/ci");
    await clickButton(page, "Close");
    await page.getByLabel("Select acme/ci").check();
    await checkPage(page, "tokens");
    await submitAction(page, "Revoke");
    assert.equal((await cluster.request("GET", "whoami", { token })).status, 401);
  });

  it("cancels several runs and pauses several jobs", async () => {
    await cluster.addTenant("bulk");
    const spec = { schedule: { cron: "0 0 29 2 *" }, tasks: [fake("main", { runs_for: "1h" })] };
    const runs = [await cluster.submit("bulk/one", spec), await cluster.submit("bulk/two", spec)];
    const page = await suite.visit("runs?tenant=bulk");
    await selectAll(page);
    await submitAction(page, "Cancel runs");
    await Promise.all(runs.map((run) => cluster.waitForRun(run)));
    await page.goto(`${cluster.url}/jobs?tenant=bulk`);
    await selectAll(page);
    await submitAction(page, "Pause", { note: "migration" });
    assert.deepEqual(
      (await list("jobs?tenant=bulk", "pause")).map(({ note }) => note),
      ["migration", "migration"],
    );
  });

  it("shows why a job is stalled, and dismisses its date", async () => {
    await cluster.submit("acme/load", { schedule: { cron: "0 2 * * *" }, tasks: [fake("main")] }, {});
    const tasks = [{ name: "wait", wait_for_run: { job: "load", date: "2026-03-10" } }];
    await cluster.submit("acme/report", { tasks }, {});
    const run = await cluster.submit("acme/report");
    const page = await suite.visit("jobs/acme/report");
    await waitForText(page, "needs job load for 2026-03-10T02:00:00Z");
    await checkPage(page, "stalled");

    await submitAction(page, "Dismiss");
    await cluster.waitForRun(run);
    assert.equal((await cluster.rest("GET", `runs/${run}`)).status, "cancelled");
    await page.getByRole("button", { name: "Dismiss…" }).waitFor({ state: "detached" });
  });
});
