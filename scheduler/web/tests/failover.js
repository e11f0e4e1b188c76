import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { setUp, waitForText } from "./support/browser.js";
import { shell, until } from "./support/cluster.js";

const lines = (page) => page.locator(".log [data-time]").allTextContents();
const waitForAllLogs = (pages, text) => Promise.all(pages.map((page) => waitForText(page.getByRole("log"), text)));

describe("a cluster with three servers", () => {
  let cluster;
  const members = async () => (await cluster.rest("GET", "members")).items;
  const suite = setUp(async (created) => {
    cluster = created;
    for (let count = 1; count <= 3; count++) {
      await cluster.addServer();
      await until("a voter", async () => (await members()).filter(({ role }) => role !== "learner").length === count);
    }
    await cluster.addAgent("n1");
    await cluster.addTenant("acme");
  });
  const submitGatedRun = (gate) =>
    cluster.submit(`acme/${gate}`, { tasks: [shell("talk", `echo before; ${cluster.gate(gate)}; echo after`)] });

  it("keeps twelve tabs live despite the browser's limit of six connections", async () => {
    const tabs = [await suite.visit(`runs/${await submitGatedRun("tabs")}`)];
    while (tabs.length < 12) {
      tabs.push(await tabs[0].context().newPage());
      await tabs.at(-1).goto(tabs[0].url());
    }
    await waitForAllLogs(tabs, "before");
    cluster.open("tabs");
    await waitForAllLogs(tabs, "after");
    for (const tab of tabs) {
      await waitForText(tab.locator(".heading"), "succeeded");
      assert.deepEqual(await lines(tab), ["before", "after"]);
    }
  });

  it("shows the lag of a standby, and that it is down", async () => {
    const standby = await cluster.addServer({ standby: true });
    await until("a lag", async () => (await cluster.rest("GET", "standbys")).items[0]?.blob_lag_ms > 0);
    const table = (await suite.visit("servers")).getByRole("group", { name: "Standbys" });
    await waitForText(table, /reachable.*\d\s?m?s/s);
    standby.child.kill("SIGKILL");
    await waitForText(table, "unreachable");
    await cluster.rest("DELETE", "members/4");
    const { waiting_for } = await cluster.rest("POST", "standbys/switch-over", { to: [1, 2, 3] });
    assert.equal(waiting_for, null);
  });

  it("follows a log across a leader failover, and warns when its own server is down", async () => {
    const run = await submitGatedRun("death");
    const { client_address } = (await members()).find(({ role }) => role === "leader");
    const leader = cluster.servers.find(({ address }) => address === client_address);
    const follower = cluster.servers.find((server) => server !== leader);
    // A follower fetches logs from the leader with its own certificate, but the token's permissions must still apply.
    await cluster.addTenant("other");
    cluster.url = follower.url;
    const token = await cluster.newToken("other/eve", "admin");
    assert.equal((await cluster.request("GET", `runs/${run}/logs`, { token })).status, 404);

    const survivors = [
      await suite.open((await cluster.ui()).replace("#", `runs/${run}#`)),
      await suite.visit(`runs/${run}`),
    ];
    const orphan = await suite.open(`${leader.url}/runs/${run}`, cluster.token);
    await waitForAllLogs([...survivors, orphan], "before");
    leader.child.kill("SIGKILL");
    cluster.open("death");
    await waitForAllLogs(survivors, "after");
    for (const page of survivors) {
      await waitForText(page.locator(".heading"), "succeeded");
      assert.deepEqual(await lines(page), ["before", "after"]);
    }
    await waitForText(orphan, "This may be out of date");

    const [page] = survivors;
    await page.locator("nav a[href='/']").click();
    await waitForText(page, "Servers unreachable from the leader");
    follower.child.kill("SIGKILL");
    await waitForText(page, /This may be out of date.*timed out/);
  });
});
