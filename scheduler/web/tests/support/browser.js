// Starts one Chromium instance and one cluster per suite.

import assert from "node:assert/strict";
import fs from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { after, afterEach, before } from "node:test";

import { Cluster, TIMEOUT_MS } from "./cluster.js";

// Only `require` honors NODE_PATH.
const require = createRequire(import.meta.url);
const { chromium } = require("playwright-core");
const axe = require("axe-core");

export const COLOR_SCHEMES = ["dark", "light"];
export const SECTIONS = [
  ...["", "jobs", "runs", "services", "batches", "lineage", "search", "semaphores", "variables"],
  ...["nodes", "tenants", "notifications", "connections", "secrets", "tokens", "audit", "servers"],
];

const PUBLISHED_SECTIONS = ["overview", "jobs", "runs", "nodes", "tenants", "notifications", "audit", "servers"];
const PUBLISHED_VIEWS = ["charts", "graph-500-tasks", "lineage", "repair", "run", "search", "source"];
/** The screenshots that `UPDATE_SCREENSHOTS=1` writes to `docs/images`, and their names there. */
const PUBLISHED = new Map([
  ...PUBLISHED_SECTIONS.map((name) => [`three-${name}`, name]),
  ...PUBLISHED_VIEWS.map((name) => [name, name]),
  ["graph-10-tasks", "graph"],
  ["grid", "job"],
  ["service-rollout", "service"],
]);

/** Call this inside `describe`. A test fails if a page throws an error or violates the content security policy. */
export function setUp(prepare) {
  let browser;
  const errors = [];
  const suite = {
    errors,
    /** Opens a URL in a new browser context, and signs in if `token` is set. */
    async open(url, token, options) {
      const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options });
      context.setDefaultTimeout(TIMEOUT_MS / 2);
      context.on("weberror", (thrown) => errors.push(thrown.error().stack));
      context.on("console", (message) => /Security Policy|Trusted/.test(message.text()) && errors.push(message.text()));
      const page = await context.newPage();
      await page.goto(url);
      if (token) await signIn(page, token);
      return page;
    },
    /** Opens a path on the first server as an operator. */
    visit: (path, options) => suite.open(`${suite.cluster.url}/${path}`, suite.cluster.token, options),
  };
  before(async () => {
    suite.cluster = new Cluster();
    browser = await chromium.launch({ executablePath: process.env.BERTH_TEST_CHROMIUM });
    await prepare(suite.cluster);
  });
  afterEach(async () => {
    await Promise.all(browser.contexts().map((context) => context.close()));
    assert.deepEqual(errors.splice(0), []);
  });
  after(() => Promise.all([browser?.close(), suite.cluster.stop()]));
  return suite;
}

export async function signIn(page, token) {
  await page.getByLabel("Token").fill(token);
  await clickButton(page, "Sign in");
  await page.getByRole("navigation").waitFor();
}

export const clickButton = (within, name) => within.getByRole("button", { name, exact: true }).first().click();
export const waitForText = (within, text) => within.getByText(text).first().waitFor();

/** Opens an action's dialog, fills in its fields, and submits it. */
export async function submitAction(page, label, fields = {}) {
  await clickButton(page, `${label}…`);
  const dialog = page.getByRole("dialog");
  for (const [name, value] of Object.entries(fields)) await dialog.locator(`[name=${name}]`).fill(value);
  await clickButton(dialog, label);
  await dialog.waitFor({ state: "detached" });
}

/** Waits for the page to load its data, runs the axe accessibility checks, and takes a screenshot. */
export async function checkPage(page, name, schemes = ["light"]) {
  await page.locator("main:has(h1):not(:has([aria-busy]))").waitFor();
  await page.evaluate(`if (!window.axe) { ${axe.source} }`);
  for (const colorScheme of schemes) {
    await page.emulateMedia({ colorScheme });
    const { violations } = await page.evaluate(() => window.axe.run({ resultTypes: ["violations"], preload: false }));
    const image = await page.screenshot({
      path: join(process.env.BERTH_TEST_SCREENSHOTS, `${name}-${colorScheme}.png`),
      caret: "initial",
    });
    if (process.env.UPDATE_SCREENSHOTS && colorScheme === "light" && PUBLISHED.has(name)) {
      fs.writeFileSync(new URL(`../../../../docs/images/${PUBLISHED.get(name)}.png`, import.meta.url), image);
    }
    assert.deepEqual(
      violations.map(({ id, nodes: [node] }) => `${name}: ${id}: ${node.html} ${node.failureSummary}`),
      [],
    );
  }
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is too wide`);
}

export async function checkSections(page, prefix, schemes) {
  for (const section of SECTIONS) {
    await page.locator(`nav a[href="/${section}"]`).click();
    await checkPage(page, `${prefix}-${section || "overview"}`, schemes);
    assert.deepEqual(await page.locator(".card [role=alert]").allTextContents(), []);
  }
}
