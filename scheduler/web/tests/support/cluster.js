// Real servers and agents in a temporary directory.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import https from "node:https";
import net from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

export const WITHIN_MS = 60_000;
/** An agent without privileges leaves no control groups and no networks behind. */
const NOBODY = process.getuid() === 0 ? { uid: 65534, gid: 65534 } : {};

/** Returns the first value of `probe` that is true. */
export async function until(what, probe, within = WITHIN_MS) {
  for (const end = Date.now() + within; Date.now() < end; await sleep(100)) {
    const value = await probe();
    if (value) return value;
  }
  assert.fail(`waited in vain for ${what}`);
}

/** Below the ports that the kernel gives away, so that a port stays free while its server is down. */
let nextPort = 10_000 + (process.pid % 9_000);

export async function freeAddress() {
  const port = nextPort++;
  const probe = net.createServer().listen(port, "127.0.0.1");
  if (!(await once(probe, "listening").catch(() => null))) return freeAddress();
  await once(probe.close(), "close");
  return `127.0.0.1:${port}`;
}

/** One request with any headers, also those that `fetch` does not send. */
export async function ask(url, { body, ...options } = {}) {
  const signal = AbortSignal.timeout(WITHIN_MS);
  const request = (url.startsWith("https") ? https : http).request(url, { agent: false, signal, ...options });
  const [response] = await once(request.end(JSON.stringify(body)), "response");
  const answer = await text(response);
  const isJson = response.headers["content-type"] === "application/json";
  return { status: response.statusCode, headers: response.headers, body: isJson ? JSON.parse(answer) : answer };
}

export const fake = (name, work = {}, rest = {}) => ({
  name,
  fake: work,
  resources: { cpu: "100m", memory: "64Mi" },
  ...rest,
});
export const shell = (name, script, rest) => ({
  ...fake(name, {}, rest),
  fake: undefined,
  exec: { command: ["sh", "-c", script] },
});

export class Cluster {
  servers = [];
  #processes = [];

  constructor() {
    this.dir = fs.mkdtempSync(join(tmpdir(), "berth-page-"));
    fs.chmodSync(this.dir, 0o777);
    // The target folder may be closed to other users.
    fs.copyFileSync(join(process.env.BERTH_TEST_PROGRAMS, "berth"), this.path("berth"));
    fs.writeFileSync(this.path("channels.toml"), "", { mode: 0o600 });
    this.env = { PATH: process.env.PATH, HOME: this.dir };
  }

  path = (name) => join(this.dir, name);

  /** Starts the program, and waits until it has printed something that matches `ready`. */
  async start(args, ready, { env, program = this.path("berth"), ...options } = {}) {
    const child = spawn(program, args, { cwd: this.dir, env: { ...this.env, ...env }, ...options });
    this.#processes.push(child);
    let output = "";
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (data) => (output += data));
    const [said] = await until(
      `berth ${args[0]}`,
      () => output.match(ready) ?? assert.equal(child.exitCode, null, output),
    );
    return { child, said, output: () => output };
  }

  /** Runs a command as the operator of the first server, and returns its JSON. */
  async berth(line) {
    const args = [...line.split(" "), "--server", `unix:${this.servers[0].socket}`, "-o", "json"];
    return JSON.parse((await promisify(execFile)(this.path("berth"), args, { env: this.env })).stdout);
  }

  async newToken(name, role, flags = "") {
    return (await this.berth(`token create ${name} --role ${role} ${flags}`.trim())).token;
  }

  async addServer({ scheme = "http", ...more } = {}) {
    const [address, peers, page] = [await freeAddress(), await freeAddress(), await freeAddress()];
    const data = this.path(`server-${this.servers.length}`);
    const server = { address, url: `${scheme}://${page}`, socket: `${data}.sock` };
    const flags = {
      ...{ listen: address, "peer-listen": peers, "metrics-listen": "127.0.0.1:0", socket: server.socket },
      ...{
        "page-listen": page,
        "page-url": server.url,
        "data-dir": data,
        channels: this.path("channels.toml"),
        ...more,
      },
    };
    if (this.servers.length) flags.join = (await this.berth("operator join-token server")).join;
    const args = Object.entries(flags).map(([name, value]) => `--${name}=${value}`);
    server.child = (await this.start(["server", ...args], /the page is up/)).child;
    this.servers.push(server);
    this.url ??= server.url;
    this.token ??= await this.newToken("olivia", "operator");
    return server;
  }

  async addAgent(name) {
    this.agentWord ??= (await this.berth("operator join-token agent")).join;
    const env = {
      BERTH_AGENT_JOIN: this.agentWord,
      BERTH_AGENT_EXECUTORS: "exec,fake",
      BERTH_AGENT_CPU: "16",
      BERTH_AGENT_MEMORY: "64Gi",
      BERTH_POLICY_NO_SANDBOX: "true",
      BERTH_POLICY_HOST_NETWORK: "true",
      BERTH_POLICY_WRITABLE_PATHS: this.dir,
    };
    const args = ["agent", "--name", name, "--data-dir", this.path(name), "--metrics-listen", "127.0.0.1:0"];
    await this.start(args, /agent is up/, { env, ...NOBODY });
    await until(`node ${name}`, async () => (await this.ask("GET", `nodes/${name}`)).status === 200);
  }

  /** Adds nodes that have only the fake executor, all in one process. */
  async addFakeNodes(count) {
    const program = join(process.env.BERTH_TEST_PROGRAMS, "berth-bench");
    const env = { BERTH_TOKEN: await this.newToken("nodes", "node"), TMPDIR: this.dir };
    await this.start(["nodes", count, this.servers[0].address], /agents are up/, { program, env });
    await until(`${count} nodes`, async () => (await this.rest("GET", "status")).nodes_ready >= count);
  }

  /** Starts `berth ui`, and returns its link. */
  async ui() {
    const env = { BERTH_TOKEN: this.token, BERTH_SERVER: this.servers.map(({ address }) => address).join() };
    return (await this.start(["ui", "--no-open"], /http\S+#code=\S+/, { env })).said;
  }

  ask(method, path, { token = this.token, headers, ...options } = {}) {
    return ask(`${this.url}/v1/${path}`, {
      method,
      headers: { authorization: `Bearer ${token}`, ...headers },
      ...options,
    });
  }

  /** A request that must succeed. */
  async rest(method, path, body) {
    const answer = await this.ask(method, path, { body });
    assert.equal(answer.status, 200, JSON.stringify(answer.body));
    return answer.body;
  }

  addTenant = (name, limit) => this.rest("POST", "tenants", { tenant: { name, weight: 1, limit } });

  /** Registers `tenant/name`, and returns the id of its run. */
  async submit(job, fields, request = { start: true }) {
    const [tenant, name] = job.split("/");
    const spec = fields && { apiVersion: "berth/v1", kind: "Job", tenant, name, ...fields };
    return (await this.rest("POST", `jobs/${job}`, { spec, ...request })).run;
  }

  async ended(run) {
    await until(`the end of ${run}`, async () => (await this.rest("GET", `runs/${run}`)).state === "ended");
    return run;
  }

  /** A command for tasks: it waits until the test opens the gate, or is over. */
  gate = (name) => `while [ -d ${this.dir} -a ! -e ${this.path(name)} ]; do sleep 0.2; done`;
  open = (name) => fs.writeFileSync(this.path(name), "");

  async stop() {
    const running = this.#processes.filter((child) => child.exitCode === null && child.signalCode === null);
    await Promise.all(running.map((child) => child.kill() && once(child, "exit")));
    fs.rmSync(this.dir, { recursive: true, force: true, maxRetries: 5 });
  }
}
