import assert from "node:assert/strict";
import fs from "node:fs";
import { describe, it } from "node:test";

import { COLOR_SCHEMES, checkPage, setUp, submitAction, waitForText } from "./support/browser.js";
import { shell } from "./support/cluster.js";

describe("a service", () => {
  const suite = setUp(async (cluster) => {
    await cluster.addServer();
    await cluster.addTenant("acme");
    await cluster.addAgent("n1");
    await cluster.rest("PUT", "secrets/acme/key", { value: "first value" });
    cluster.open("one");
    await apply("one");
    await cluster.berth("service wait acme/web");
  });

  /** The instances of a release are healthy while the gate of the same name is open. */
  function apply(release, { script = suite.cluster.gate("end"), canary = 0 } = {}) {
    const spec = shell("web", script, {
      kind: "Service",
      replicas: 2,
      env: { KEY: "${secrets.key}" },
      health: { command: ["ls", suite.cluster.path(release)], every: "200ms", timeout: "30s", failures: 1 },
      update: { min_healthy: "0s", canary },
      restart: { initial: "100ms" },
    });
    return suite.cluster.submit("acme/web", spec, {});
  }

  it("is not listed among jobs and runs, and is hidden from other tenants", async () => {
    const { cluster } = suite;
    const count = async (path, token) => (await cluster.request("GET", path, { token })).body.items.length;
    const paths = ["jobs", "runs", "services", "runs?tenant=acme&job=web"];
    assert.deepEqual(await Promise.all(paths.map((path) => count(path))), [0, 0, 1, 2]);
    await cluster.addTenant("rival");
    const token = await cluster.newToken("rival/eve", "admin");
    assert.equal(await count("services", token), 0);
    for (const [method, path] of [
      ["GET", ""],
      ["GET", "/usage"],
      ["POST", "/restart"],
    ])
      assert.equal((await cluster.request(method, `services/acme/web${path}`, { token })).status, 403);
  });

  it("shows a canary update, a failed update and failing health checks as they happen", async () => {
    const { cluster } = suite;
    const page = await suite.visit("jobs/acme/web");
    const instances = page.getByRole("group", { name: "Instances", exact: true });
    await waitForText(page, "uses borrowed capacity");

    await apply("two", { canary: 1 });
    for (const text of ["Rolling out version 2", "1 in progress", "1 not updated"]) await waitForText(page, text);
    await checkPage(page, "service-rollout", COLOR_SCHEMES);
    cluster.open("two");
    await submitAction(page, "Promote");
    await page.getByRole("progressbar").waitFor({ state: "detached" });

    await apply("three", { script: "echo cannot reach the database >&2; exit 3" });
    await waitForText(page.getByLabel("Version 3 failed and was reverted"), "cannot reach the database");
    await cluster.rest("PUT", "secrets/acme/key", { value: "second value" });
    fs.rmSync(cluster.path("two"));
    await submitAction(page, "Scale", { replicas: "3" });
    await waitForText(page, "changed after 2 instances had started");
    for (const text of ["web-2", "unready"]) await waitForText(instances, text);
    await page.getByRole("figure", { name: "Instances" }).locator("canvas").waitFor();

    await page.locator('nav a[href="/"]').click();
    await page.getByRole("link", { name: "acme/web (degraded)" }).click();
    await submitAction(page, "Stop");
    await waitForText(page, "to start the service again.");
    await page.getByRole("link", { name: "Earlier instances" }).click();
    await waitForText(page, "exit code 3");
  });
});
