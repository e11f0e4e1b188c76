import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { COLOR_SCHEMES, checkPage, clickButton, setUp, waitForText } from "./support/browser.js";
import { fake } from "./support/cluster.js";

async function submitDialog(page, label, fields = {}) {
  await clickButton(page, `${label}…`);
  const dialog = page.getByRole("dialog");
  for (const [name, value] of Object.entries(fields)) await dialog.locator(`[name=${name}]`).fill(value);
  await clickButton(dialog, label);
}

describe("variables, semaphores, approvals and child runs", () => {
  let cluster;
  const suite = setUp(async (created) => {
    cluster = created;
    await cluster.addServer();
    await cluster.addAgent("n1");
  });

  it("manages a variable", async () => {
    const page = await suite.visit("variables");
    await submitDialog(page, "Add variable", { name: "bucket", value: "lake-test" });
    await waitForText(page, "lake-test");
    await submitDialog(page, "Update", { value: "lake-live" });
    await waitForText(page, "lake-live");
    assert.equal((await cluster.berth("variable show bucket")).value, "lake-live");
    await submitDialog(page, "Delete");
    await waitForText(page, "No variables");
  });

  it("manages a semaphore and links to its holders", async () => {
    const page = await suite.visit("semaphores");
    await submitDialog(page, "Add semaphore", { name: "db", permits: "1", description: "the warehouse" });
    await waitForText(page, "0 of 1");
    await submitDialog(page, "Add semaphore", { name: "db", permits: "9" });
    await waitForText(page.getByRole("dialog"), "this name is taken");
    await clickButton(page, "Close");
    const tasks = [fake("load", { runs_for: "1h" }, { count: 3, semaphores: ["db"] })];
    const run = await cluster.submit("default/nightly", { tasks });
    await waitForText(page, "1 of 1");
    await submitDialog(page, "Update", { permits: "2" });
    await waitForText(page, "2 of 2");
    const [{ waiting, description }] = (await cluster.berth("semaphore list")).semaphores;
    assert.deepEqual([waiting, description], [1, "the warehouse"]);
    await checkPage(page, "semaphores", COLOR_SCHEMES);
    await submitDialog(page, "Delete");
    await waitForText(page.getByRole("dialog"), "use it: nightly");
    await clickButton(page, "Close");
    await page.getByRole("link", { name: "nightly load[1]" }).click();
    await waitForText(page, `is held by task load[0] of nightly run ${run}`);
  });

  it("sums up a group in a collapsible row, and names its approvals by value", async () => {
    const members = [fake("build"), { name: "ok", after: ["build"], approval: {} }];
    const tasks = [
      { name: "pause", delay: "200ms" },
      { name: "shops", after: ["pause"], for_each: ["de", "fr"], tasks: members },
    ];
    const page = await suite.visit(`runs/${await cluster.submit("default/shops", { tasks })}?task=pause`);
    await waitForText(page, "shops.ok[fr] is waiting for approval");
    await waitForText(page, "This task runs on no node");
    const rows = page.getByRole("group", { name: "Tasks" }).getByRole("row");
    await waitForText(rows.filter({ hasText: "shops" }), "2 of 4 succeeded");
    await checkPage(page, "groups", COLOR_SCHEMES);
    assert.equal(await rows.filter({ hasText: "build" }).count(), 1);
    await clickButton(page, "shops");
    await rows.filter({ hasText: "build" }).waitFor({ state: "detached" });
  });

  it("lets only the named role decide, and links parent and child runs", async () => {
    await cluster.submit("default/deploy", { tasks: [fake("push")] }, {});
    const tasks = [
      { name: "sign-off", approval: { message: "Ship ${job.name}?", role: "admin" }, timeout: "4h" },
      { name: "ship", after: ["sign-off"], count: 2, job: { name: "deploy" } },
    ];
    const run = await cluster.submit("default/release", { tasks });
    const token = await cluster.newToken("default/sam", "submitter");
    const statusAsSubmitter = async (verb, body = {}) =>
      (await cluster.request("POST", `runs/${run}/tasks/sign-off/${verb}`, { token, body })).status;
    const page = await suite.visit(`runs/${run}`);
    await waitForText(page, "Ship release?");
    await checkPage(page, "approval", COLOR_SCHEMES);
    assert.deepEqual([await statusAsSubmitter("approve"), await statusAsSubmitter("reject")], [403, 403]);

    await submitDialog(page, "Reject", { comment: "not today" });
    await waitForText(page.getByRole("group", { name: "Approvals" }), "not today");
    assert.equal(await statusAsSubmitter("mark", { succeeded: true }), 403);
    await clickButton(page, "Retry failed tasks");
    await submitDialog(page, "Approve", { comment: "looks good" });
    await waitForText(page.locator(".heading [role=status]"), "succeeded");
    await waitForText(page.getByRole("group", { name: "Approvals" }), "olivia");
    await checkPage(page, "child-runs", COLOR_SCHEMES);
    await waitForText(await suite.visit(`runs/${run}?task=sign-off&panel=outputs`), "approver");
    await page.getByRole("group", { name: "Child runs" }).locator('a[href^="/runs/"]').first().click();
    await waitForText(page, "Parent run");
  });
});
