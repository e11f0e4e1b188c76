import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import { createServer } from "node:http";
import { describe, it } from "node:test";

import { inspect, inspectSections, press, sees, setUp } from "./support/browser.js";
import { WITHIN_MS, ask, fake, until } from "./support/cluster.js";

/** The page then loads itself again. A test must not close its profile or leave it in the middle of that. */
const signOut = (page) => Promise.all([page.waitForEvent("load"), press(page, "Sign out")]);

describe("the link that signs in", () => {
  const suite = setUp((cluster) => cluster.addServer());

  it("is printed by berth dev, works once, and leaves the address", async () => {
    const args = ["dev", "--listen", "127.0.0.1:0", "--socket", suite.cluster.path("dev.sock")];
    const { said: link } = await suite.cluster.start(args, /http\S+#code=\S+/);
    const page = await suite.open(link);
    await sees(page, "operator of all tenants");
    assert.equal(new URL(page.url()).hash, "");
    const second = await suite.open(link);
    await sees(second, "This link was used before");
    await inspect(second, "sign-in");
  });

  it("reaches the browser in a private file, and shows each page of an empty cluster", async () => {
    const { cluster } = suite;
    fs.writeFileSync(cluster.path("xdg-open"), '#!/bin/sh\n/bin/ln -s "$1" opened\n', { mode: 0o755 });
    await cluster.start(["ui", "--server", `unix:${cluster.servers[0].socket}`], /#code=/, {
      env: { PATH: cluster.dir },
    });
    await until("the browser", () => fs.existsSync(cluster.path("opened")));
    const file = fs.readlinkSync(cluster.path("opened"));
    assert.equal(fs.statSync(file).mode & 0o77, 0);
    await inspectSections(await suite.open(`file://${file}`), "empty");
  });

  it("works although the browser has dropped requests", async () => {
    const page = await suite.open("about:blank");
    for (const lost of ["**/frame.js", "**/v1/whoami"]) await page.route(lost, (route) => route.abort(), { times: 1 });
    await page.goto(await suite.cluster.ui(), { waitUntil: "commit" });
    await sees(page, "No job is failing");
  });

  it("begins the only session that berth ui answers", { timeout: 2 * WITHIN_MS }, async () => {
    const page = await suite.open(await suite.cluster.ui());
    await sees(page, "olivia");
    const [{ name, value, httpOnly, sameSite }] = await page.context().cookies();
    assert.deepEqual([httpOnly, sameSite], [true, "Strict"]);
    const cookie = { cookie: `${name}=${value}` };
    const csrfToken = { "berth-csrf": await page.evaluate(() => localStorage["berth.csrf"]) };
    const both = { ...cookie, ...csrfToken };
    const { origin, port } = new URL(page.url());
    const status = async (headers) => (await ask(`${origin}/v1/jobs`, { headers })).status;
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

  it("leads to a run, and is followed by a new one when its session ends", async () => {
    const { cluster } = suite;
    const run = await cluster.submit("default/linked", { tasks: [fake("main")] });
    const args = ["ui", run.slice(0, 6), "--no-open", "--server", `unix:${cluster.servers[0].socket}`];
    const { output } = await cluster.start(args, /#code=/);
    for (const at of [0, 1]) {
      const page = await suite.open(await until("a link", () => output().match(/http\S+/g)[at]));
      await sees(page, "Log of main");
      await signOut(page);
    }
  });

  it("is of no use to a page at another port of the machine", async (test) => {
    const page = await suite.open(await suite.cluster.ui());
    await sees(page, "olivia");
    const target = `${page.url()}v1/tenants`;
    const evil = createServer((_, response) => response.end("evil")).listen(0, "127.0.0.1");
    test.after(() => evil.close());
    await once(evil, "listening");
    await page.goto(`http://127.0.0.1:${evil.address().port}`);
    const forged = {
      method: "POST",
      mode: "no-cors",
      credentials: "include",
      body: '{"tenant":{"name":"evil","weight":1}}',
    };
    await page.evaluate((request) => fetch(...request).catch(() => {}), [target, forged]);
    assert.equal((await suite.cluster.ask("GET", "tenants/evil")).status, 404);
  });

  it("leads to a page in which no text can become markup", async () => {
    const page = await suite.open(await suite.cluster.ui());
    await assert.rejects(
      page.evaluate(() => (document.body.innerHTML = "<b>")),
      /TrustedHTML/,
    );
    await until("the report of the browser", () => suite.errors.splice(0).length);
  });
});
