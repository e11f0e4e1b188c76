// The CLI, and thus the Rust SDK, and the web UI behind nginx, which is configured as the guide says.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import net from "node:net";
import { describe, it } from "node:test";
import { fileURLToPath } from "node:url";

import { clickButton, setUp, waitForText } from "./support/browser.js";
import { freeAddress, shell, until } from "./support/cluster.js";

const PROVIDER = fileURLToPath(new URL("../../oidc/tests/provider.mjs", import.meta.url));
const NGINX = fileURLToPath(new URL("../../../tests/ingress/nginx.sh", import.meta.url));

const freePort = async () => (await freeAddress()).split(":")[1];

async function isListening(port) {
  const socket = net.connect(port, "127.0.0.1");
  const connected = await once(socket, "connect").catch(() => null);
  socket.destroy();
  return connected;
}

describe("behind an ingress", () => {
  let api, ui, caFile;
  const suite = setUp(async (cluster) => {
    const [apiPort, uiPort] = [await freePort(), await freePort()];
    [api, ui] = [`https://localhost:${apiPort}`, `https://berth.localhost:${uiPort}`];
    caFile = cluster.path("ingress-ca.pem");

    const { BERTH_TEST_OIDC_PROVIDER, BERTH_TEST_NGINX } = process.env;
    const provider = { program: process.execPath, env: { BERTH_TEST_OIDC_PROVIDER } };
    const started = await cluster.start([PROVIDER, cluster.dir, `${ui}/sso`], /(?<=issuer )https\S+(?=\n)/, provider);
    const config = `[server.sso]
      issuer = "${started.matched}"
      client_id = "berth"
      client_secret_file = "${cluster.path("secret")}"
      ca_file = "${cluster.path("ca.pem")}"
      groups = [{ group = "engineers", tenant = "default", role = "submitter" }]`;
    fs.writeFileSync(cluster.path("berth.toml"), config);

    // The test's own requests go to the first server. The others listen as they would in a container.
    const flags = { config: cluster.path("berth.toml"), "ui-url": ui, "ui-behind-proxy": true };
    const uiServers = [new URL((await cluster.addServer(flags)).url).host];
    for (const port of [await freePort(), await freePort()]) {
      await cluster.addServer({ ...flags, "ui-listen": `0.0.0.0:${port}` });
      uiServers.push(`127.0.0.1:${port}`);
    }
    await cluster.addAgent("n1");

    fs.writeFileSync(cluster.path("berth-ca.pem"), await cluster.output("ca"));
    const servers = cluster.servers.map(({ address }) => address);
    const args = [cluster.dir, apiPort, uiPort, servers.join(" "), uiServers.join(" ")];
    await cluster.start(args, /^/, { program: NGINX, env: { BERTH_TEST_NGINX } });
    await until("nginx", () => isListening(uiPort));
  });
  const open = (url, token) => suite.open(url, token, { ignoreHTTPSErrors: true });

  /** Runs the CLI, and returns its exit code and all of its output. */
  function berth(line, env = {}, input = "") {
    const { cluster } = suite;
    return new Promise((resolve) => {
      const options = { cwd: cluster.dir, env: { ...cluster.env, ...env } };
      const done = (error, stdout, stderr) => resolve({ code: error?.code ?? 0, text: stdout + stderr });
      execFile(cluster.path("berth"), line.split(" "), options, done).stdin.end(input);
    });
  }

  async function succeed(...args) {
    const { code, text } = await berth(...args);
    assert.equal(code, 0, text);
    return text;
  }

  function writeJob(name, script) {
    const file = suite.cluster.path(`${name}/job.yaml`);
    fs.mkdirSync(suite.cluster.path(name));
    fs.writeFileSync(file, JSON.stringify({ apiVersion: "berth/v1", kind: "Job", name, tasks: [shell("work", script)] }));
    return file;
  }

  it("trusts the ingress only by an explicit choice", async () => {
    const env = { BERTH_TOKEN: suite.cluster.token };
    for (const [server, extra, expected] of [
      [api.replace("https://", ""), { SSL_CERT_FILE: caFile, BERTH_CA_FILE: caFile }, /token's cluster CA.*https:/s],
      [api, {}, /trusted CA/],
      [api.replace("localhost", "127.0.0.1"), { BERTH_CA_FILE: caFile }, /not valid for this host name/],
    ]) {
      const { code, text } = await berth(`whoami --server ${server} --request-timeout 3s`, { ...env, ...extra });
      assert.notEqual(code, 0);
      assert.match(text, expected);
    }
    for (const trust of [{ SSL_CERT_FILE: caFile }, { BERTH_CA_FILE: caFile }]) {
      assert.match(await succeed(`whoami --server ${api}`, { ...env, ...trust }), /olivia/);
    }
  });

  it("signs in with a browser, for the web UI and for the CLI", async () => {
    async function signInAtProvider(page) {
      await page.getByLabel("User", { exact: true }).fill("ann");
      await clickButton(page, "Continue");
    }
    const page = await open(`${ui}/jobs`);
    await clickButton(page, "Use single sign-on");
    await signInAtProvider(page);
    await waitForText(page, "sso:ann@example.org");
    assert.ok((await page.context().cookies(ui)).some(({ name, secure }) => name.startsWith("__Host-") && secure));

    const args = ["login", "--sso", "--no-open", "--server", api, "--ca-file", "ingress-ca.pem"];
    const { child, matched: url } = await suite.cluster.start(args, /https\S+(?=\n)/);
    const exited = once(child, "exit");
    await signInAtProvider(await open(url));
    assert.deepEqual(await exited, [0, null]);
    assert.match(await succeed("whoami"), /sso:ann@example.org/);
  });

  it("saves only the ingress, and uploads through it", async () => {
    await succeed(`login --server ${api} --ca-file ingress-ca.pem`, {}, suite.cluster.token);
    assert.deepEqual(JSON.parse(await succeed("context list -o json")).contexts[0].servers, [api]);

    const file = writeJob("upload", 'sha256sum "${spec.dir}/data"');
    const data = randomBytes(5 << 20);
    fs.writeFileSync(suite.cluster.path("upload/data"), data);
    await succeed(`job run ${file} --upload --wait`);
    assert.match(await succeed("logs upload"), new RegExp(createHash("sha256").update(data).digest("hex")));
  });

  it("streams logs across a change of leader and the loss of a server", async () => {
    const { cluster } = suite;
    const file = writeJob("stream", `echo first-$((1 + 1)); ${cluster.gate("a")}; echo second; ${cluster.gate("b")}; echo third`);
    const { run } = JSON.parse(await succeed(`job run ${file} -o json`));
    const { child, output } = await cluster.start(["logs", "stream", "-f"], /first-2/);
    const exited = once(child, "exit");
    await waitForText(await open(`${ui}/runs/${run}`, cluster.token), "work");

    await succeed("operator transfer-leader 2");
    cluster.open("a");
    await until("the second line", () => output().includes("second"));

    cluster.servers[1].child.kill("SIGKILL");
    cluster.open("b");
    assert.deepEqual(await exited, [0, null], output());
    assert.deepEqual(output().match(/first-2|second|third/g), ["first-2", "second", "third"]);
    await succeed(`run wait ${run}`);
  });

  it("reports an outage as one, although the ingress answers", async () => {
    for (const { child } of suite.cluster.servers) child.kill("SIGKILL");
    const { code, text } = await berth("whoami --request-timeout 3s");
    assert.equal(code, 7, text);
    assert.match(text, /a proxy returned `502/);
  });
});
