// A Chromium and a cluster for each suite.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { join } from "node:path";
import { after, afterEach, before } from "node:test";

import { Cluster, WITHIN_MS } from "./cluster.js";

// Only `require` looks into NODE_PATH.
const require = createRequire(import.meta.url);
const { chromium } = require("playwright-core");
const axe = require("axe-core");

export const SECTIONS = [
  ...["", "jobs", "runs", "lineage", "search"],
  ...["nodes", "tenants", "notifications", "audit", "servers"],
];

/** Call this within `describe`. A test fails if a page has thrown an error or has broken the content security policy. */
export function setUp(prepare) {
  let browser;
  const errors = [];
  const suite = {
    errors,
    /** Opens an address in a new profile, and signs in if there is a token. */
    async open(url, token, options) {
      const profile = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options });
      profile.setDefaultTimeout(WITHIN_MS / 2);
      profile.on("weberror", (thrown) => errors.push(thrown.error().stack));
      profile.on("console", (message) => /Security Policy|Trusted/.test(message.text()) && errors.push(message.text()));
      const page = await profile.newPage();
      await page.goto(url);
      if (token) await signIn(page, token);
      return page;
    },
    /** Opens a path of the first server as its operator. */
    visit: (path, options) => suite.open(`${suite.cluster.url}/${path}`, suite.cluster.token, options),
  };
  before(async () => {
    suite.cluster = new Cluster();
    browser = await chromium.launch({ executablePath: process.env.BERTH_TEST_CHROMIUM });
    await prepare(suite.cluster);
  });
  afterEach(async () => {
    await Promise.all(browser.contexts().map((profile) => profile.close()));
    assert.deepEqual(errors.splice(0), []);
  });
  after(() => Promise.all([browser?.close(), suite.cluster.stop()]));
  return suite;
}

export async function signIn(page, token) {
  await page.getByLabel("Token").fill(token);
  await press(page, "Sign in");
  await page.getByRole("navigation").waitFor();
}

export const press = (within, name) => within.getByRole("button", { name, exact: true }).first().click();
export const sees = (within, text) => within.getByText(text).first().waitFor();

/** Waits until the page has its data. Then has axe check it, and takes a screenshot. */
export async function inspect(page, name, schemes = ["light"]) {
  await page.locator("main:has(h1):not(:has([aria-busy]))").waitFor();
  await page.evaluate(`if (!window.axe) { ${axe.source} }`);
  for (const colorScheme of schemes) {
    await page.emulateMedia({ colorScheme });
    const { violations } = await page.evaluate(() => window.axe.run({ resultTypes: ["violations"], preload: false }));
    await page.screenshot({
      path: join(process.env.BERTH_TEST_SCREENSHOTS, `${name}-${colorScheme}.png`),
      caret: "initial",
    });
    assert.deepEqual(
      violations.map(({ id, nodes: [node] }) => `${name}: ${id}: ${node.html} ${node.failureSummary}`),
      [],
    );
  }
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is too wide`);
}

export async function inspectSections(page, prefix, schemes) {
  for (const section of SECTIONS) {
    await page.locator(`nav a[href="/${section}"]`).click();
    await inspect(page, `${prefix}-${section || "overview"}`, schemes);
    assert.deepEqual(await page.locator(".card [role=alert]").allTextContents(), []);
  }
}
