// Generates and builds the Go and TypeScript examples, and kills the leader while they wait for a run.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import fs from "node:fs";
import { after, before, describe, it } from "node:test";
import { promisify } from "node:util";

import { Cluster, shell, until } from "../../scheduler/web/tests/support/cluster.js";

describe("Go and TypeScript examples", () => {
  const cluster = new Cluster();
  const members = async () => (await cluster.rest("GET", "members")).items;
  /** The leader is listed first, so that the examples connect to it. */
  let servers;

  const run = (dir, line, token = cluster.token) => {
    const [BERTH_SERVER, BERTH_URLS] = ["address", "url"].map((key) => servers.map((server) => server[key]).join());
    const env = { ...process.env, BERTH_SERVER, BERTH_URLS, BERTH_TOKEN: token };
    return promisify(execFile)("sh", ["-c", line], { cwd: new URL(`../${dir}`, import.meta.url), env });
  };
  const example = (name, task, token) => {
    const file = cluster.path(`${name}.json`);
    fs.writeFileSync(file, JSON.stringify({ apiVersion: "berth/v1", kind: "Job", name, tasks: [task] }));
    return run(name, name === "go" ? `go run . ${file}` : `node example.js ${file} default ${name}`, token);
  };

  before(async () => {
    for (let count = 1; count <= 3; count++) {
      await cluster.addServer();
      await until("a voter", async () => (await members()).filter(({ role }) => role !== "learner").length === count);
    }
    await cluster.addAgent("n1");
    servers = cluster.servers;
    await run("go", 'go generate && go vet && test -z "$(gofmt -l .)"');
    await run("typescript", "npm install --no-audit --no-fund --ignore-scripts && npm run build");
  });
  after(() => cluster.stop());

  it("report an invalid token, an invalid spec and a failed run", async () => {
    for (const name of ["go", "typescript"]) {
      await assert.rejects(example(name, shell("a", "true"), cluster.token.replace("_", "_x")), { stderr: /E804/ });
      await assert.rejects(example(name, shell("a", "true", { tmeout: "1s" })), { stderr: /tmeout/ });
      await assert.rejects(example(name, shell("a", "exit 3")), { stderr: /did not succeed.*3/ });
    }
  });

  it("reject a server of another cluster", async () => {
    const token = cluster.token.replace(/\..*/, `.${"0".repeat(32)}`);
    await assert.rejects(example("go", shell("a", "true"), token), { stderr: /unknown authority/ });
  });

  it("fail over when the leader dies", async () => {
    const { client_address } = (await members()).find(({ role }) => role === "leader");
    const leader = servers.find(({ address }) => address === client_address);
    servers = [leader, ...servers.filter((server) => server !== leader)];
    cluster.url = servers[1].url;
    const results = Promise.all(["go", "typescript"].map((name) => example(name, shell("a", cluster.gate("failover")))));
    await until("two runs", async () => (await cluster.rest("GET", "runs?active_only=true")).items.length === 2);
    leader.child.kill("SIGKILL");
    cluster.open("failover");
    const outputs = (await results).map(({ stdout }) => stdout);
    const { items } = await cluster.rest("GET", "runs?statuses=waiting,running,succeeded");
    assert.deepEqual(outputs.sort(), items.map(({ id }) => `started ${id}\nsucceeded\n`).sort());
  });
});
