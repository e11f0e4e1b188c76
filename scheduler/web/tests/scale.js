import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { checkPage, checkSections, clickButton, setUp, waitForText } from "./support/browser.js";
import { fake, until } from "./support/cluster.js";

const NODES = 200;
const IS_LONG = process.env.BERTH_TEST_SIZE === "long";
const RUNS = IS_LONG ? 100_000 : 600;
const BATCH_SIZE = 50;

/** Scrolls a list to its last row, and checks that only a few rows are in the DOM. */
async function scrollThrough(page, count) {
  const atEnd = (list, last) => {
    list.scrollTop = list.scrollHeight;
    return Boolean(list.querySelector(`[aria-rowcount="${last}"] [aria-rowindex="${last}"]`));
  };
  await until(`row ${count}`, () => page.locator(".paged").evaluate(atEnd, count + 1), 60_000 + count * 10);
  assert.ok((await page.locator(".paged tr").count()) < 100);
}

describe("a large cluster", () => {
  let cluster, wide;
  const suite = setUp(async (created) => {
    cluster = created;
    await cluster.addServer();
    await cluster.addFakeNodes(NODES);
    await Promise.all([cluster.addTenant("wide", { cpu: NODES * 12_000 }), cluster.addTenant("many")]);
    const shards = fake("shard", { runs_for: "5h" }, { count: 5_000, resources: { cpu: "3", memory: "8Gi" } });
    wide = await cluster.submit("wide/render", { tasks: [shards] });
  });

  it("shows each page", async () => {
    const page = await suite.visit("nodes");
    await waitForText(page, `${NODES} nodes`);
    await checkSections(page, "large");
    for (const [name, path] of Object.entries({ job: "jobs/wide/render", run: `runs/${wide}` })) {
      await page.goto(`${cluster.url}/${path}`);
      await checkPage(page, `large-${name}`);
    }
  });

  it("measures only the requested tasks", async () => {
    const usage = async (query) => (await cluster.rest("GET", `usage?${query}`)).items;
    const { node, index } = await until("running tasks", async () => (await usage("unmeasured=true"))[20]);
    assert.deepEqual(new Set((await usage(`node=${node}`)).map((task) => task.node)), new Set([node]));
    assert.equal((await usage(`run=${wide}&task=shard&index=${index}`)).length, 1);
    assert.deepEqual(await usage("task=other"), []);
  });

  it("shows a run with 5,000 tasks", async (test) => {
    const page = await suite.visit("jobs");
    await page.goto(`${cluster.url}/runs/${wide}`);
    await clickButton(page, "shard × 5,000");
    await page.locator("tr[aria-rowindex='5']").waitFor();
    test.diagnostic(`${await page.evaluate(() => Math.round(performance.now()))} ms`);
    await scrollThrough(page, 5_001);
    await page.getByRole("link", { name: "shard[4999]" }).click();
    await waitForText(page, "Log of shard[4999]");
  });

  it("shows a grid of 100 runs by 200 tasks", async (test) => {
    await cluster.addTenant("grid");
    const rest = Array.from({ length: 199 }, (_, index) => fake(`task-${index}`, {}, { after: ["first"] }));
    // A failed first task fills the other cells without running 20,000 tasks.
    const runs = [
      await cluster.submit("grid/large", { tasks: [fake("first", { exit_code: IS_LONG ? 0 : 1 }), ...rest] }),
    ];
    while (runs.length < 100) runs.push(await cluster.submit("grid/large"));
    for (const run of runs) await cluster.waitForRun(run);
    const page = await suite.visit("jobs");
    await page.goto(`${cluster.url}/jobs/grid/large?runs=more`);
    test.diagnostic(
      `${await page.waitForFunction(() => document.querySelector("a.cell") && Math.round(performance.now()))} ms`,
    );
    await page.locator(".grid").evaluate((grid) => (grid.scrollTop = grid.scrollHeight));
    await page.locator("[aria-label=task-198] a").nth(99).waitFor();
    assert.ok((await page.locator(".grid-row").count()) < 60);
  });

  it(`scrolls through ${RUNS} runs`, async () => {
    const firstRuns = [];
    for (let created = 0; created < RUNS; created += BATCH_SIZE) {
      // Each job retains a limited number of runs.
      const job = `many/job-${Math.floor(created / 100)}`;
      firstRuns.push(await cluster.submit(job, { tasks: [fake("main")] }));
      await Promise.all(Array.from({ length: BATCH_SIZE - 1 }, () => cluster.submit(job)));
    }
    const page = await suite.visit("runs?tenant=many");
    await scrollThrough(page, RUNS);
    await waitForText(page.locator(".paged tr").last(), firstRuns[0].slice(0, 12));
  });
});
