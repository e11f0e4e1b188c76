import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { sees, setUp } from "./support/browser.js";
import { shell, until } from "./support/cluster.js";

const lines = (page) => page.locator(".log [data-time]").allTextContents();
const allSee = (pages, text) => Promise.all(pages.map((page) => sees(page.getByRole("log"), text)));

describe("a cluster with three servers", () => {
  let cluster;
  const members = async () => (await cluster.rest("GET", "members")).items;
  const suite = setUp(async (made) => {
    cluster = made;
    for (let count = 1; count <= 3; count++) {
      await cluster.addServer();
      await until("a voter", async () => (await members()).filter(({ role }) => role !== "learner").length === count);
    }
    await cluster.addAgent("n1");
    await cluster.addTenant("acme");
  });
  const talk = (gate) =>
    cluster.submit(`acme/${gate}`, { tasks: [shell("talk", `echo before; ${cluster.gate(gate)}; echo after`)] });

  it("keeps twelve tabs live, although a browser opens only six connections", async () => {
    const tabs = [await suite.visit(`runs/${await talk("tabs")}`)];
    while (tabs.length < 12) {
      tabs.push(await tabs[0].context().newPage());
      await tabs.at(-1).goto(tabs[0].url());
    }
    await allSee(tabs, "before");
    cluster.open("tabs");
    await allSee(tabs, "after");
    for (const tab of tabs) {
      await sees(tab.locator(".heading"), "succeeded");
      assert.deepEqual(await lines(tab), ["before", "after"]);
    }
  });

  it("follows a log over the death of the leader, and says when its own server is gone", async () => {
    const run = await talk("death");
    const { client_address } = (await members()).find(({ role }) => role === "leader");
    const leader = cluster.servers.find(({ address }) => address === client_address);
    const follower = cluster.servers.find((server) => server !== leader);
    // A follower asks the leader for logs with its own certificate. The rights must still be those of the token.
    await cluster.addTenant("other");
    cluster.url = follower.url;
    const token = await cluster.newToken("other/eve", "admin");
    assert.equal((await cluster.ask("GET", `runs/${run}/logs`, { token })).status, 404);

    const survivors = [
      await suite.open((await cluster.ui()).replace("#", `runs/${run}#`)),
      await suite.visit(`runs/${run}`),
    ];
    const orphan = await suite.open(`${leader.url}/runs/${run}`, cluster.token);
    await allSee([...survivors, orphan], "before");
    leader.child.kill("SIGKILL");
    cluster.open("death");
    await allSee(survivors, "after");
    for (const page of survivors) {
      await sees(page.locator(".heading"), "succeeded");
      assert.deepEqual(await lines(page), ["before", "after"]);
    }
    await sees(orphan, "This may be out of date");

    const [page] = survivors;
    await page.locator("nav a[href='/']").click();
    await sees(page, "Servers that the leader cannot reach");
    follower.child.kill("SIGKILL");
    await sees(page, /This may be out of date.*in time/);
  });
});
