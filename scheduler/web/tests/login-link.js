import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import { createServer } from "node:http";
import { describe, it } from "node:test";

import { checkPage, checkSections, clickButton, setUp, waitForText } from "./support/browser.js";
import { TIMEOUT_MS, fake, httpRequest, until } from "./support/cluster.js";

/** Signing out reloads the page. A test must not close the browser context or navigate during the reload. */
const signOut = (page) => Promise.all([page.waitForEvent("load"), clickButton(page, "Sign out")]);

describe("the login link", () => {
  const suite = setUp((cluster) => cluster.addServer());

  it("is printed by berth dev, works once, and is removed from the URL", async () => {
    const args = ["dev", "--listen", "127.0.0.1:0", "--socket", suite.cluster.path("dev.sock")];
    const { matched: link } = await suite.cluster.start(args, /http\S+#code=\S+/);
    const page = await suite.open(link);
    await waitForText(page, "operator of all tenants");
    assert.equal(new URL(page.url()).hash, "");
    const second = await suite.open(link);
    await waitForText(second, "has expired or was already used");
    await checkPage(second, "sign-in");
  });

  it("is passed to the browser in a private file, and opens every page of an empty cluster", async () => {
    const { cluster } = suite;
    fs.writeFileSync(cluster.path("xdg-open"), '#!/bin/sh\n/bin/ln -s "$1" opened\n', { mode: 0o755 });
    await cluster.start(["ui", "--server", `unix:${cluster.servers[0].socket}`], /#code=/, {
      env: { PATH: cluster.dir },
    });
    await until("the browser", () => fs.existsSync(cluster.path("opened")));
    const file = fs.readlinkSync(cluster.path("opened"));
    assert.equal(fs.statSync(file).mode & 0o77, 0);
    await checkSections(await suite.open(`file://${file}`), "empty");
  });

  it("works when the browser drops requests", async () => {
    const page = await suite.open("about:blank");
    for (const pattern of ["**/layout.js", "**/v1/whoami"])
      await page.route(pattern, (route) => route.abort(), { times: 1 });
    await page.goto(await suite.cluster.ui(), { waitUntil: "commit" });
    await waitForText(page, "No failing jobs");
  });

  it("starts the only session that berth ui accepts", { timeout: 2 * TIMEOUT_MS }, async () => {
    const page = await suite.open(await suite.cluster.ui());
    await waitForText(page, "olivia");
    const [{ name, value, httpOnly, sameSite }] = await page.context().cookies();
    assert.deepEqual([httpOnly, sameSite], [true, "Strict"]);
    const cookie = { cookie: `${name}=${value}` };
    const csrfToken = { "berth-csrf": await page.evaluate(() => localStorage["berth.csrf"]) };
    const both = { ...cookie, ...csrfToken };
    const { origin, port } = new URL(page.url());
    const status = async (headers) => (await httpRequest(`${origin}/v1/jobs`, { headers })).status;
    for (const [headers, expected] of [
      [both, 200],
      [{}, 401],
      [cookie, 401],
      [csrfToken, 401],
      [{ authorization: `Bearer ${suite.cluster.token}` }, 401],
      [{ ...both, origin: "http://127.0.0.1:1" }, 403],
      [{ ...both, host: `evil.example:${port}` }, 421],
    ]) {
      assert.equal(await status(headers), expected, Object.keys(headers).join());
    }
    const live = await fetch(`${origin}/v1/live`, {
      method: "POST",
      headers: both,
      body: '{"topics":{}}',
      signal: AbortSignal.timeout(30_000),
    });
    await signOut(page);
    await live.text();
    assert.equal(await status(both), 401);
  });

  it("opens a run, and is reissued when its session ends", async () => {
    const { cluster } = suite;
    const run = await cluster.submit("default/linked", { tasks: [fake("main")] });
    const args = ["ui", run.slice(0, 6), "--no-open", "--server", `unix:${cluster.servers[0].socket}`];
    const { output } = await cluster.start(args, /#code=/);
    for (const index of [0, 1]) {
      const page = await suite.open(await until("a link", () => output().match(/http\S+/g)[index]));
      await waitForText(page, "Log of main");
      await signOut(page);
    }
  });

  it("cannot be used by a page on another local port", async (test) => {
    const page = await suite.open(await suite.cluster.ui());
    await waitForText(page, "olivia");
    const target = `${page.url()}v1/tenants`;
    const evil = createServer((_, response) => response.end("evil")).listen(0, "127.0.0.1");
    test.after(() => evil.close());
    await once(evil, "listening");
    await page.goto(`http://127.0.0.1:${evil.address().port}`);
    const forged = {
      method: "POST",
      mode: "no-cors",
      credentials: "include",
      body: '{"tenants":[{"name":"evil"}]}',
    };
    await page.evaluate((request) => fetch(...request).catch(() => {}), [target, forged]);
    assert.equal((await suite.cluster.request("GET", "tenants/evil")).status, 404);
  });

  it("opens a page that enforces Trusted Types", async () => {
    const page = await suite.open(await suite.cluster.ui());
    await assert.rejects(
      page.evaluate(() => (document.body.innerHTML = "<b>")),
      /TrustedHTML/,
    );
    await until("the browser's violation report", () => suite.errors.splice(0).length);
  });
});
