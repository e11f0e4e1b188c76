// Runs clients that contain no code of Berth against three servers: grpcurl, Go and Python with verified TLS,
// and TypeScript over REST.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import net from "node:net";
import { pipeline } from "node:stream";
import { after, before, describe, it } from "node:test";
import { promisify } from "node:util";

import { Cluster, shell, until } from "../../scheduler/web/tests/support/cluster.js";

const { BERTH_TEST_GRPCURL: GRPCURL, BERTH_TEST_GRPC_PYTHON: PYTHON } = process.env;
const PROTOS = "../../proto/api/proto";
const GRPC_CLIENTS = ["go", "python"];
const CLIENTS = [...GRPC_CLIENTS, "typescript"];
/** The name in the operator's certificate. */
const PUBLIC_NAME = "berth.example.org";

const execute = promisify(execFile);
const byName = (address) => address.replace("127.0.0.1", "localhost");
const specText = (name, task, rest) =>
  JSON.stringify({ apiVersion: "berth/v1", kind: "Job", name, tasks: [task], ...rest });

/** Starts a TCP load balancer that connects to the first live server, and returns its address. */
async function startBalancer(servers) {
  const balancer = net.createServer((client) => {
    const [host, port] = servers.find(({ child }) => !child.killed).address.split(":");
    pipeline(client, net.connect(Number(port), host), client, () => client.destroy());
  });
  await once(balancer.listen(0, "127.0.0.1").unref(), "listening");
  return `127.0.0.1:${balancer.address().port}`;
}

describe("stock clients", () => {
  const cluster = new Cluster();
  const [clusterCa, publicCertificate, publicKey] = ["ca.pem", "public.pem", "public.key"].map(cluster.path);
  const [goProgram, stubs] = ["go-example", "stubs"].map(cluster.path);
  const members = async () => (await cluster.rest("GET", "members")).items;
  let servers = cluster.servers;

  const run = (dir, line, token = cluster.token) => {
    const BERTH_URLS = servers.map(({ url }) => url).join();
    const env = { ...process.env, BERTH_URLS, BERTH_TOKEN: token, PYTHONPATH: stubs };
    return execute("sh", ["-c", line], { cwd: new URL(`../${dir}`, import.meta.url), env });
  };

  /** Runs a job with one of `CLIENTS`. */
  const example = (name, task, { address = servers[1].address, ca = clusterCa, token, tenant } = {}) => {
    const file = cluster.path(`${name}.json`);
    fs.writeFileSync(file, specText(name, task, { tenant }));
    const commands = {
      go: `${goProgram} ${address} ${ca} ${file}`,
      python: `${PYTHON} tests/stock_client.py ${address} ${ca} ${file}`,
      typescript: `node typescript/example.js ${file} default ${name}`,
    };
    return run(".", commands[name], token);
  };

  /** Calls a method through reflection, and returns its replies. */
  const grpcurl = async (method, request, { address = servers[1].address, tls = ["-cacert", clusterCa] } = {}) => {
    const flags = [...tls, "-max-time", "60", "-H", `authorization: Bearer ${cluster.token}`];
    const { stdout } = await execute(GRPCURL, [...flags, "-d", JSON.stringify(request), address, `berth.v1.${method}`]);
    return stdout.split(/^(?=\{)/m).map((reply) => JSON.parse(reply));
  };

  before(async () => {
    const subject = `-subj /CN=${PUBLIC_NAME} -addext subjectAltName=DNS:${PUBLIC_NAME}`;
    await run(".", `openssl req -x509 -newkey rsa:2048 -nodes ${subject} -keyout ${publicKey} -out ${publicCertificate}`);

    for (let count = 1; count <= 3; count++) {
      await cluster.addServer({ "grpc-certificate": publicCertificate, "grpc-key": publicKey });
      await until("a voter", async () => (await members()).filter(({ role }) => role !== "learner").length === count);
    }
    await cluster.addAgent("n1");
    fs.writeFileSync(clusterCa, await cluster.output("ca"));

    fs.mkdirSync(stubs);
    const outputs = `--python_out=${stubs} --grpc_python_out=${stubs}`;
    await run("tests", `${PYTHON} -m grpc_tools.protoc -I ${PROTOS} ${outputs} ${PROTOS}/berth/v1/*.proto`);
    await run("go", `go generate && go vet && test -z "$(gofmt -l *.go)" && go build -buildvcs=false -o ${goProgram}`);
    await run("typescript", "npm install --no-audit --no-fund --ignore-scripts && npm run build");
  });
  after(() => cluster.stop());

  it("grpcurl verifies every server by address and by name, and lists its services without a token", async () => {
    for (const address of servers.flatMap((server) => [server.address, byName(server.address)])) {
      const { stdout } = await execute(GRPCURL, ["-cacert", clusterCa, address, "list"]);
      assert.match(stdout, /^berth\.v1\.Jobs$/m);
    }
  });

  it("grpcurl submits a job without a key, watches it and reads its log", async () => {
    const [{ spec }] = await grpcurl("Jobs/Parse", { text: specText("grpcurl", shell("a", "echo hello")) });
    const [started] = await grpcurl("Jobs/Submit", { spec, start: true });

    const last = (await grpcurl("Runs/Watch", { run: started.run, until_ended: true })).at(-1);
    assert.equal((last.snapshot?.run ?? last.event.runView).status, "RUN_STATUS_SUCCEEDED");

    const chunks = await grpcurl("Logs/Read", { run: started.run, task: "a" });
    assert.equal(chunks.map(({ data = "" }) => atob(data)).join(""), "hello\n");
  });

  it("grpcurl creates a tenant from a name, and updates one limit at a time", async () => {
    for (const limit of [undefined, { memory: 1 << 30 }, { cpu: 2000 }]) {
      await grpcurl("Tenants/Apply", { tenants: [{ name: "acme", limit }] });
    }

    const [{ tenant }] = await grpcurl("Tenants/Get", { name: "acme" });
    assert.equal(tenant.weight, 1);
    assert.deepEqual(tenant.limit, { cpu: "2000", memory: "1073741824" });
  });

  it("get the operator's certificate only under its name", async () => {
    const tls = ["-cacert", publicCertificate];
    await grpcurl("Tenants/List", {}, { tls: [...tls, "-authority", PUBLIC_NAME] });
    await assert.rejects(grpcurl("Tenants/List", {}, { tls }), { stderr: /unknown authority/ });
  });

  it("reject a server with another CA", async () => {
    for (const name of GRPC_CLIENTS) {
      const result = example(name, shell("a", "true"), { ca: publicCertificate });
      await assert.rejects(result, { stderr: /unknown authority|CERTIFICATE_VERIFY_FAILED/ });
    }
  });

  it("decode the detail of an error", async () => {
    const expected = { stderr: /ERROR_CODE_UNKNOWN_TENANT/ };
    await assert.rejects(grpcurl("Tenants/Get", { name: "missing" }), expected);
    for (const name of GRPC_CLIENTS) {
      await assert.rejects(example(name, shell("a", "true"), { tenant: "missing" }), expected);
    }
  });

  it("report an invalid token, an invalid spec and a failed run", async () => {
    const token = cluster.token.replace("_", "_x");
    for (const name of CLIENTS) {
      await assert.rejects(example(name, shell("a", "true"), { token }), { stderr: /E804/ });
      await assert.rejects(example(name, shell("a", "true", { tmeout: "1s" })), { stderr: /tmeout/ });
      await assert.rejects(example(name, shell("a", "exit 3")), { stderr: /did not succeed.*3/s });
    }
  });

  it("keep waiting when the leader dies", async () => {
    // The leader is listed first, so that the clients connect to it.
    const { client_address } = (await members()).find(({ role }) => role === "leader");
    const leader = servers.find(({ address }) => address === client_address);
    servers = [leader, ...servers.filter((server) => server !== leader)];
    cluster.url = servers[1].url;
    const address = byName(await startBalancer(servers));

    const clients = CLIENTS.map((name) => example(name, shell("a", cluster.gate("failover")), { address }));
    await Promise.all(clients.map((client) => Promise.race([client, once(client.child.stdout, "data")])));
    const { items } = await cluster.rest("GET", "runs?active_only=true");
    leader.child.kill("SIGKILL");
    cluster.open("failover");

    const outputs = (await Promise.all(clients)).map(({ stdout }) => stdout);
    assert.deepEqual(outputs.sort(), items.map(({ id }) => `started ${id}\nsucceeded\n`).sort());
  });
});
