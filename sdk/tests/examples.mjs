// Generates and builds the examples in Go and TypeScript, and kills the leader while they wait for a run.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import fs from "node:fs";
import { after, before, describe, it } from "node:test";
import { promisify } from "node:util";

import { Cluster, shell, until } from "../../scheduler/web/tests/support/cluster.js";

describe("the examples in other languages", () => {
  const cluster = new Cluster();
  const members = async () => (await cluster.rest("GET", "members")).items;
  /** The leader comes first, so the examples talk to it. */
  let servers;

  const run = (folder, line, token = cluster.token) => {
    const [BERTH_SERVER, BERTH_URLS] = ["address", "url"].map((key) => servers.map((server) => server[key]).join());
    const env = { ...process.env, BERTH_SERVER, BERTH_URLS, BERTH_TOKEN: token };
    return promisify(execFile)("sh", ["-c", line], { cwd: new URL(`../${folder}`, import.meta.url), env });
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

  it("say what is wrong with a token, a spec or a run", async () => {
    for (const name of ["go", "typescript"]) {
      await assert.rejects(example(name, shell("a", "true"), cluster.token.replace("_", "_x")), { stderr: /E404/ });
      await assert.rejects(example(name, shell("a", "true", { tmeout: "1s" })), { stderr: /tmeout/ });
      await assert.rejects(example(name, shell("a", "exit 3")), { stderr: /has not succeeded.*3/ });
    }
  });

  it("trust no server of another cluster", async () => {
    const token = cluster.token.replace(/\..*/, `.${"0".repeat(32)}`);
    await assert.rejects(example("go", shell("a", "true"), token), { stderr: /unknown authority/ });
  });

  it("go on when the leader dies", async () => {
    const { client_address } = (await members()).find(({ role }) => role === "leader");
    const leader = servers.find(({ address }) => address === client_address);
    servers = [leader, ...servers.filter((server) => server !== leader)];
    cluster.url = servers[1].url;
    const ends = Promise.all(["go", "typescript"].map((name) => example(name, shell("a", cluster.gate("death")))));
    await until("two runs", async () => (await cluster.rest("GET", "runs?active_only=true")).items.length === 2);
    leader.child.kill("SIGKILL");
    cluster.open("death");
    const said = (await ends).map(({ stdout }) => stdout);
    const { items } = await cluster.rest("GET", "runs?statuses=waiting,running,succeeded");
    assert.deepEqual(said.sort(), items.map(({ id }) => `started ${id}\nsucceeded\n`).sort());
  });
});
