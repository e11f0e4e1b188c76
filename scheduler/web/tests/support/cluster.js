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
import { json, text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

export const TIMEOUT_MS = 60_000;
/** Run the agent unprivileged, so that it leaves no cgroups or networks behind. */
const NOBODY = process.getuid() === 0 ? { uid: 65534, gid: 65534 } : {};

/** Polls `probe` and returns its first truthy result. */
export async function until(what, probe, timeoutMs = TIMEOUT_MS) {
  for (const end = Date.now() + timeoutMs; Date.now() < end; await sleep(100)) {
    const value = await probe();
    if (value) return value;
  }
  assert.fail(`timed out waiting for ${what}`);
}

/** Listens on a loopback port. Returns null if it is in use. */
async function tryListen(port) {
  const server = net.createServer().listen(port, "127.0.0.1").unref();
  return (await once(server, "listening").catch(() => null)) && server;
}

/** Reserves blocks of ports by listening on the first of each, as tests/support does. */
async function* reservePorts() {
  for (let first = 10_000; first < 30_000; first += 100) {
    if (!(await tryListen(first))) continue;
    for (let port = first + 1; port < first + 100; port++) yield port;
  }
}

const ports = reservePorts();

export async function freeAddress() {
  const { value: port } = await ports.next();
  const probe = await tryListen(port);
  if (!probe) return freeAddress();
  await once(probe.close(), "close");
  return `127.0.0.1:${port}`;
}

/** Sends a request with arbitrary headers, including ones that `fetch` forbids. */
export async function httpRequest(url, { body, ...options } = {}) {
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const request = (url.startsWith("https") ? https : http).request(url, { agent: false, signal, ...options });
  const [response] = await once(request.end(JSON.stringify(body)), "response");
  const reply = await text(response);
  const isJson = response.headers["content-type"] === "application/json";
  return { status: response.statusCode, headers: response.headers, body: isJson ? JSON.parse(reply) : reply };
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
    this.dir = fs.mkdtempSync(join(tmpdir(), "berth-web-"));
    fs.chmodSync(this.dir, 0o777);
    // Other users may not have access to the target directory.
    fs.copyFileSync(join(process.env.BERTH_TEST_PROGRAMS, "berth"), this.path("berth"));
    fs.writeFileSync(this.path("channels.toml"), "", { mode: 0o600 });
    this.env = { PATH: process.env.PATH, HOME: this.dir };
  }

  path = (name) => join(this.dir, name);

  /** Starts a process, and waits until its output matches `ready`. */
  async start(args, ready, { env, program = this.path("berth"), ...options } = {}) {
    const child = spawn(program, args, { cwd: this.dir, env: { ...this.env, ...env }, ...options });
    this.#processes.push(child);
    let output = "";
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (data) => (output += data));
    const [matched] = await until(
      `berth ${args[0]}`,
      () => output.match(ready) ?? assert.equal(child.exitCode, null, output),
    );
    return { child, matched, output: () => output };
  }

  /** Runs a CLI command as an operator on the first server, and returns its output. */
  async output(line) {
    const args = [...line.split(" "), "--server", `unix:${this.servers[0].socket}`];
    return (await promisify(execFile)(this.path("berth"), args, { env: this.env })).stdout;
  }

  berth = async (line) => JSON.parse(await this.output(`${line} -o json`));

  async newToken(name, role, flags = "") {
    return (await this.berth(`token create ${name} --role ${role} ${flags}`.trim())).token;
  }

  async addServer({ scheme = "http", ...extraFlags } = {}) {
    const [address, peers, ui] = [await freeAddress(), await freeAddress(), await freeAddress()];
    const data = this.path(`server-${this.servers.length}`);
    const server = { address, url: `${scheme}://${ui}`, socket: `${data}.sock` };
    const flags = {
      ...{ listen: address, "peer-listen": peers, "metrics-listen": "127.0.0.1:0", socket: server.socket },
      ...{
        "ui-listen": ui,
        "ui-url": server.url,
        "data-dir": data,
        channels: this.path("channels.toml"),
        ...extraFlags,
      },
    };
    if (this.servers.length) flags.join = (await this.berth("operator join-token server")).join;
    const args = Object.entries(flags).map(([name, value]) => (value === true ? `--${name}` : `--${name}=${value}`));
    server.child = (await this.start(["server", ...args], /web UI started/)).child;
    this.servers.push(server);
    this.url ??= server.url;
    this.token ??= await this.newToken("olivia", "operator");
    return server;
  }

  async addAgent(name) {
    this.agentJoinToken ??= (await this.berth("operator join-token agent")).join;
    const env = {
      BERTH_AGENT_JOIN: this.agentJoinToken,
      BERTH_AGENT_EXECUTORS: "exec,fake",
      BERTH_AGENT_CPU: "16",
      BERTH_AGENT_MEMORY: "64Gi",
      BERTH_POLICY_NO_SANDBOX: "true",
      BERTH_POLICY_HOST_NETWORK: "true",
      BERTH_POLICY_WRITABLE_PATHS: this.dir,
    };
    const args = ["agent", "--name", name, "--data-dir", this.path(name), "--metrics-listen", "127.0.0.1:0"];
    await this.start(args, /agent started/, { env, ...NOBODY });
    await until(`node ${name}`, async () => (await this.request("GET", `nodes/${name}`)).status === 200);
  }

  /** Adds nodes that have only the fake executor, all in one process. */
  async addFakeNodes(count) {
    const program = join(process.env.BERTH_TEST_PROGRAMS, "berth-bench");
    const env = { BERTH_TOKEN: this.token, TMPDIR: this.dir };
    await this.start(["nodes", count, this.servers[0].address], /agents are up/, { program, env });
    await until(`${count} nodes`, async () => (await this.rest("GET", "status")).nodes_ready >= count);
  }

  /** Defines a webhook channel, and returns the list to which its messages are added. */
  async addChannel(name) {
    const messages = [];
    const receiver = http.createServer(async (request, response) => {
      messages.push(await json(request));
      response.end();
    });
    await once(receiver.listen(0, "127.0.0.1").unref(), "listening");
    const url = `http://127.0.0.1:${receiver.address().port}`;
    fs.appendFileSync(this.path("channels.toml"), `[${name}]\nkind = "webhook"\nprivate = true\nurl = "${url}"\n`);
    return messages;
  }

  /** Starts `berth ui`, and returns its link. */
  async ui() {
    const env = { BERTH_TOKEN: this.token, BERTH_SERVER: this.servers.map(({ address }) => address).join() };
    return (await this.start(["ui", "--no-open"], /http\S+#code=\S+/, { env })).matched;
  }

  request(method, path, { token = this.token, headers, ...options } = {}) {
    return httpRequest(`${this.url}/v1/${path}`, {
      method,
      headers: { authorization: `Bearer ${token}`, ...headers },
      ...options,
    });
  }

  /** Sends a request and asserts that it succeeds. */
  async rest(method, path, body) {
    const reply = await this.request(method, path, { body });
    assert.equal(reply.status, 200, JSON.stringify(reply.body));
    return reply.body;
  }

  addTenant = (name, limit) => this.rest("POST", "tenants", { tenants: [{ name, limit }] });

  /** Registers `tenant/name`, and returns the ID of its run. */
  async submit(job, fields, request = { start: true }) {
    const [tenant, name] = job.split("/");
    const spec = fields && { apiVersion: "berth/v1", kind: "Job", tenant, name, ...fields };
    return (await this.rest("POST", `jobs/${job}`, { spec, ...request })).run;
  }

  async waitForRun(run) {
    await until(`run ${run} to finish`, async () => (await this.rest("GET", `runs/${run}`)).state === "ended");
    return run;
  }

  /** Returns a shell command that blocks until the test opens the gate or ends. */
  gate = (name) => `while [ -d ${this.dir} -a ! -e ${this.path(name)} ]; do sleep 0.2; done`;
  open = (name) => fs.writeFileSync(this.path(name), "");

  async stop() {
    const running = this.#processes.filter((child) => child.exitCode === null && child.signalCode === null);
    await Promise.all(running.map((child) => child.kill() && once(child, "exit")));
    fs.rmSync(this.dir, { recursive: true, force: true, maxRetries: 5 });
  }
}
