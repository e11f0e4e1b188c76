import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { COLOR_SCHEMES, checkPage, clickButton, setUp, submitAction, waitForText } from "./support/browser.js";
import { fake, shell, until } from "./support/cluster.js";

const ONCE = { retry: { max_attempts: 1 } };
const AREAS = ["orders", "billing", "stock", "web", "finance", "supply", "growth", "board", "forecast", "exports"];
const AREA_INPUTS = [[], [], [], [], [0, 1], [0, 2], [1, 3], [4, 6], [4, 5], [7, 8]];

const TEN_TASKS = {
  params: { full: { type: "bool", default: "false" } },
  tasks: [
    fake("orders"),
    fake("rates"),
    fake("clean", {}, { after: ["orders"], for_each: ["de", "fr", "ch"] }),
    {
      name: "models",
      after: ["clean", "rates"],
      tasks: [fake("sales"), fake("revenue", {}, { after: ["sales"] }), fake("churn", {}, { after: ["sales"] })],
    },
    fake("rebuild", {}, { after: ["clean"], if: "params.full" }),
    fake("train", { runs_for: "1h" }, { after: ["models"] }),
    { name: "sign-off", after: ["models"], approval: { message: "Publish the revenue report?" } },
    fake("publish", {}, { after: ["sign-off", "train"] }),
  ],
};

/** A group of 50 tasks in five layers. */
function area(name, position) {
  const model = (_, at) => {
    const after = at < 10 ? [] : [at - 10, ...(at % 10 < 9 && at % 3 === 0 ? [at - 9] : [])];
    const work = name === "forecast" && at === 24 ? { fail_first: 1 } : {};
    return fake(`model-${at}`, work, { after: after.map((other) => `model-${other}`), ...ONCE });
  };
  return { name, after: AREA_INPUTS[position].map((at) => AREAS[at]), tasks: Array.from({ length: 50 }, model) };
}

/** Six layers of 50 tasks, whose neighbors are far apart. `t3-20` does `work`. */
function layers(work) {
  const task = (_, at) => {
    const [layer, row] = [Math.floor(at / 50), at % 50];
    const after = layer ? [row, (row * 7 + 13) % 50].map((other) => `t${layer - 1}-${other}`) : [];
    const name = `t${layer}-${row}`;
    return fake(name, name === "t3-20" ? work : {}, { after, ...ONCE });
  };
  return { tasks: Array.from({ length: 300 }, task) };
}

const box = (page, name) => page.locator(`.graph [data-name="${name}"]`);
const zoom = async (page) => Number.parseInt(await page.getByLabel("Zoom level").textContent(), 10);
const waitForBoxes = (page, count) =>
  until(`${count} boxes`, async () => (await page.locator(".step").count()) === count);

function waitUntilInView(boxes) {
  const areInView = (elements) =>
    elements.length > 0 &&
    elements.every((element) => {
      const frame = element.closest(".graph").getBoundingClientRect();
      const { left, right, top, bottom } = element.getBoundingClientRect();
      return left >= frame.left && right <= frame.right && top >= frame.top && bottom <= frame.bottom;
    });
  return until("the boxes to be in view", () => boxes.evaluateAll(areInView));
}

async function waitUntilReadable(page, boxes) {
  await until("a readable scale", async () => (await zoom(page)) >= 60);
  await waitUntilInView(boxes);
}

describe("the graph and the actions on tasks", () => {
  let cluster, small;
  const suite = setUp(async (created) => {
    cluster = created;
    await cluster.addServer();
    await cluster.addAgent("n1");
    small = await cluster.submit("default/revenue", TEN_TASKS);
  });

  it("fits ten tasks, with their states, counts, conditions and approvals", async () => {
    const page = await suite.visit(`runs/${small}?view=graph&task=train`);
    await waitForText(box(page, "sign-off"), "needs approval");
    await waitForText(box(page, "train"), "running");
    await waitForText(box(page, "clean"), "3/3");
    await waitForText(box(page, "rebuild"), "if params.full");
    await waitForBoxes(page, 10);
    await waitUntilInView(page.locator(".step"));
    await checkPage(page, "graph-10-tasks", COLOR_SCHEMES);
    await box(page, "rebuild").click();
    await waitForText(page, "Skipped: params.full is false");
  });

  it("zooms, pans, searches and collapses a job's graph with the keyboard", async () => {
    const page = await suite.visit("jobs/default/revenue?tab=graph");
    await waitForText(box(page, "clean"), "× 3");
    await checkPage(page, "graph-job", COLOR_SCHEMES);
    const graph = page.locator(".graph");
    const fitted = await zoom(page);
    await graph.press("+");
    await until("a larger scale", async () => (await zoom(page)) > fitted);
    const scrolled = () => graph.evaluate((element) => element.scrollLeft);
    const before = await scrolled();
    await graph.press("ArrowRight");
    await until("the graph to move", async () => (await scrolled()) > before);
    await graph.press("0");
    await waitUntilInView(page.locator(".step"));
    await box(page, "models").getByRole("button").press("Enter");
    await waitForBoxes(page, 8);
    await page.keyboard.type("/churn");
    await waitForBoxes(page, 10);
    await page.getByRole("link", { name: "Select models.churn" }).press("Enter");
    await box(page, "models.churn").and(page.locator("[aria-current=true]")).waitFor();
    const menu = page.getByRole("navigation").getByRole("group", { name: "Access" });
    assert.deepEqual(await menu.getByRole("link").allTextContents(), ["Tokens", "Audit"]);
  });

  it("finds the failure among 500 tasks", async () => {
    const run = await cluster.waitForRun(await cluster.submit("default/warehouse", { tasks: AREAS.map(area) }));
    const page = await suite.visit(`runs/${run}?view=graph`, { viewport: { width: 1440, height: 1100 } });
    await waitUntilInView(box(page, "forecast.model-24"));
    await clickButton(page, "Show all 500 tasks");
    await waitForBoxes(page, 10);
    await checkPage(page, "graph-500-tasks-collapsed", COLOR_SCHEMES);
    await clickButton(page, "1 failed");
    await waitUntilInView(box(page, "forecast.model-24"));
    await checkPage(page, "graph-500-tasks", COLOR_SCHEMES);
    await clickButton(page, "Expand all");
    await waitForBoxes(page, 500);
    await waitUntilInView(page.locator(".step"));
    await checkPage(page, "graph-500-tasks-expanded");
    await page.getByLabel("Find a task").fill("web.model-49");
    await waitUntilReadable(page, box(page, "web.model-49"));
  });

  it("opens 300 tasks on the failed or linked one and its neighbors", async () => {
    const run = await cluster.waitForRun(await cluster.submit("default/layers", layers({ fail_first: 1 })));
    const page = await suite.visit(`runs/${run}`);
    const waitForOnly = async (names) => {
      for (const name of names) await box(page, name).waitFor();
      await waitForBoxes(page, names.length);
      await waitUntilReadable(page, page.locator(".step"));
    };
    await waitForText(page.locator("tr[aria-current=true]"), "t3-20");
    await page.getByRole("link", { name: "Graph" }).click();
    await waitForOnly(["t2-20", "t2-3", "t3-20", "t4-20", "t4-1"]);
    await checkPage(page, "graph-neighbors");

    await box(page, "t4-20").click();
    await waitForOnly(["t3-20", "t3-3", "t4-20", "t5-20", "t5-1"]);
    await clickButton(page, "Show all 300 tasks");
    await waitForBoxes(page, 300);
    await waitUntilReadable(page, box(page, "t4-20"));
    await clickButton(page, "Fit");
    await waitUntilInView(page.locator(".step"));

    await page.setViewportSize({ width: 400, height: 800 });
    for (const path of [`runs/${run}?view=graph`, "jobs/default/layers?tab=graph"]) {
      await page.goto(`${cluster.url}/${path}&task=t1-20`);
      await waitForOnly(["t0-20", "t0-3", "t1-20", "t2-20", "t2-1"]);
    }
  });

  it("opens 300 tasks without a failure at a readable scale", async () => {
    const spec = layers({});
    spec.tasks.push(shell("last", cluster.gate("finish"), { after: ["t0-20"] }));
    const run = await cluster.submit("default/healthy", spec);
    await until("all other tasks to succeed", async () => {
      const { steps } = await cluster.rest("GET", `runs/${run}`);
      return steps.every((step) => (step.name === "last" ? step.live : step.succeeded));
    });
    const page = await suite.visit(`runs/${run}?view=graph`);
    await waitUntilReadable(page, box(page, "last"));

    cluster.open("finish");
    await cluster.waitForRun(run);
    await page.reload();
    await waitUntilReadable(page, page.locator(".step[aria-current=true]"));

    await page.goto(`${cluster.url}/jobs/default/healthy?tab=graph`);
    await waitUntilReadable(page, page.locator('.step[data-name^="t0-"]').first());
    await box(page, "t0-0").click();
    await page.getByRole("button", { name: "Show neighbors" }).waitFor();
    await waitForBoxes(page, 301);
  });

  it("retries and marks single items", async () => {
    const check = shell("check", `test -e ${cluster.path("fixed")}`, { for_each: ["de", "fr"], ...ONCE });
    const run = await cluster.waitForRun(await cluster.submit("default/checks", { tasks: [check] }));
    const results = async () => {
      const { items } = await cluster.rest("GET", `runs/${await cluster.waitForRun(run)}/tasks`);
      return items.map(({ reason, attempts }) => `${reason.kind} after ${attempts.length}`);
    };
    cluster.open("fixed");
    const page = await suite.visit(`runs/${run}?task=check&index=1`);
    await submitAction(page, "Retry from here");
    assert.deepEqual(await results(), ["failed after 1", "succeeded after 2"]);

    await page.goto(`${cluster.url}/runs/${run}?task=check&index=0`);
    await page.getByRole("button", { name: "Mark succeeded…" }).press("Enter");
    const reason = page.getByRole("dialog").getByLabel("Reason");
    await reason.fill("checked by hand");
    await checkPage(page, "mark", COLOR_SCHEMES);
    await reason.press("Enter");
    await waitForText(page.locator(".heading [role=status]"), "succeeded");
    assert.deepEqual(await results(), ["succeeded after 1", "succeeded after 2"]);
    await waitForText(page, "checked by hand");
    await submitAction(page, "Mark failed", { note: "wrong after all" });
    await waitForText(page.locator(".heading [role=status]"), "failed");
  });
});
