import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import { describe, it } from "node:test";
import { fileURLToPath } from "node:url";

import { checkPage, clickButton, setUp, waitForText } from "./support/browser.js";
import { httpRequest, until } from "./support/cluster.js";

const PROVIDER = fileURLToPath(new URL("../../oidc/tests/provider.mjs", import.meta.url));

describe("single sign-on", () => {
  const suite = setUp(async (cluster) => {
    const env = { BERTH_TEST_OIDC_PROVIDER: process.env.BERTH_TEST_OIDC_PROVIDER };
    const options = { program: process.execPath, env };
    const { matched: issuer } = await cluster.start([PROVIDER, cluster.dir], /(?<=issuer )https\S+(?=\n)/, options);
    const config = `[server.sso]
      issuer = "${issuer}"
      client_id = "berth"
      client_secret_file = "${cluster.path("secret")}"
      ca_file = "${cluster.path("ca.pem")}"
      groups = [
        { group = "engineers", tenant = "acme", role = "submitter" },
        { group = "staff", tenant = "default", role = "viewer" },
      ]`;
    fs.writeFileSync(cluster.path("berth.toml"), config);
    await cluster.addServer({ config: cluster.path("berth.toml") });
    await cluster.addTenant("acme");
  });
  const open = (url) => suite.open(url, null, { ignoreHTTPSErrors: true });

  async function signInAtProvider(page, user) {
    await page.getByLabel("User", { exact: true }).fill(user);
    await clickButton(page, "Continue");
  }

  async function signIn(user, { path = "", tenant = "" } = {}) {
    const page = await open(`${suite.cluster.url}/${path}`);
    await page.getByLabel("Tenant").fill(tenant);
    await clickButton(page, "Use single sign-on");
    await signInAtProvider(page, user);
    return page;
  }

  it("returns to the requested page with the role of the user's group", async () => {
    const page = await signIn("ann", { path: "jobs" });
    await waitForText(page, "sso:ann@example.org");
    await waitForText(page, "submitter of");
    assert.equal(page.url(), `${suite.cluster.url}/jobs`);
    const event = (await suite.cluster.rest("GET", "audit")).items.find(({ action }) => action === "sign in");
    assert.deepEqual([event.by, event.tenant, event.from], ["sso:ann@example.org", "acme", "127.0.0.1"]);
    await waitForText(await signIn("ann", { tenant: "default" }), "viewer of");
  });

  it("explains why a sign-in failed", async () => {
    await waitForText(await signIn("guest"), "groups has access");
    await waitForText(await signIn("unknown"), "access_denied");
    const forged = await open(`${suite.cluster.url}/sso?code=stolen&state=other`);
    await waitForText(forged, "was not started in this tab");
    await waitForText(forged, "Use single sign-on");
    await checkPage(forged, "sign-in-sso");
  });

  it("logs the CLI in through a redirect to the loopback interface", async () => {
    const { cluster } = suite;
    const server = ["--server", cluster.servers[0].address, "--ca-fingerprint", cluster.token.split(".")[1]];
    // The second login finds the servers and the fingerprint in the saved context.
    for (const [flags, expected] of [
      [server, "submitter of tenant acme"],
      [["--tenant", "default"], "viewer of tenant default"],
    ]) {
      const { child, matched: url } = await cluster.start(["login", "--sso", "--no-open", ...flags], /https\S+(?=\n)/);
      const exited = once(child, "exit");
      const redirectUri = new URL(url).searchParams.get("redirect_uri").replace("localhost", "127.0.0.1");
      assert.equal((await httpRequest(`${redirectUri}?code=forged&state=other`)).status, 404);
      await signInAtProvider(await open(url), "ann");
      assert.deepEqual(await exited, [0, null]);
      const { output } = await cluster.start(["whoami"], /you are/);
      await until("the identity", () => output().includes(`sso:ann@example.org, ${expected}`));
    }
  });
});
