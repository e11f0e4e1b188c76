import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import http2 from "node:http2";
import net from "node:net";
import { describe, it } from "node:test";

import { setUp } from "./support/browser.js";
import { ask, fake, shell } from "./support/cluster.js";

/** Checks the types of a value, and that the schema has all of its fields. */
function conforms(value, schema, path) {
  assert.ok(schema, `${path} is not in the schema`);
  if (!schema.type) return;
  const type =
    value === null ? "null" : Array.isArray(value) ? "array" : Number.isInteger(value) ? "integer" : typeof value;
  assert.ok([schema.type].flat().includes(type), `${path} is ${type}, not ${schema.type}`);
  for (const [name, inner] of typeof value === "object" ? Object.entries(value ?? {}) : []) {
    conforms(inner, schema.items ?? schema.additionalProperties ?? schema.properties[name], `${path}.${name}`);
  }
}

describe("REST", () => {
  let cluster, run, operations;
  const suite = setUp(async (made) => {
    cluster = made;
    await cluster.addServer();
    await cluster.addAgent("n1");
    await Promise.all([cluster.addTenant("acme", { cpu: 100 }), cluster.addTenant("other")]);
    const job = { schedule: { cron: "0 2 1 1 *" }, tasks: [shell("say", "echo hello")] };
    run = await cluster.ended(await cluster.submit("acme/hello", job));
    const { paths } = await cluster.rest("GET", "openapi.json");
    const name = (path) => (path.includes("nodes") ? "n1" : "acme");
    const filled = (path) =>
      path
        .slice(4)
        .replace(/{(\w+)}/g, (_, field) => ({ tenant: "acme", job: "hello", run, name: name(path) })[field] ?? 1);
    operations = Object.entries(paths).flatMap(([path, verbs]) =>
      Object.entries(verbs).map(([verb, { responses }]) => ({
        verb,
        path: filled(path),
        content: responses[200].content,
      })),
    );
  });

  it("has the JSON of the command line", async () => {
    assert.deepEqual((await cluster.rest("GET", "runs")).items, (await cluster.berth("run list")).runs);
    const [line] = (await cluster.rest("GET", `runs/${run}/logs?stream=stdout`)).split("\n");
    assert.equal(JSON.parse(line).text, "hello\n");
  });

  it("answers as its OpenAPI document says", async () => {
    for (const { path, content } of operations.filter(
      ({ verb, path }) => verb === "get" && !/logs|notices\//.test(path),
    )) {
      conforms(await cluster.rest("GET", path), content["application/json"].schema, path);
    }
  });

  it("answers no stranger, and lets no viewer change anything", async () => {
    const viewer = await cluster.newToken("vera", "viewer");
    for (const { verb, path } of [...operations, { verb: "post", path: "live" }]) {
      assert.equal((await ask(`${cluster.url}/v1/${path}`, { method: verb })).status, 401, path);
      for (const token of ["", ".", "berth_wrong"])
        assert.equal((await cluster.ask(verb, path, { token })).status, 401, path);
      if (verb === "get" || /validate|live/.test(path)) continue;
      assert.equal((await cluster.ask(verb, path, { token: viewer })).status, 403, path);
    }
  });

  it("would not get the rights of its server if it lost a token on the way", async (test) => {
    const grpc = http2.connect("http://berth", { createConnection: () => net.connect(cluster.servers[0].socket) });
    test.after(() => grpc.destroy());
    const refusal = async (headers) => {
      const call = grpc.request({ ":method": "POST", ":path": "/berth.v1.Tokens/WhoAmI", ...headers });
      const [answer] = await once(call.end(Buffer.alloc(5)), "response");
      return answer["grpc-status"];
    };
    const UNAUTHENTICATED = "16";
    assert.equal(await refusal({}), undefined);
    assert.equal(await refusal({ "berth-relayed-for": "10.0.0.1" }), UNAUTHENTICATED);
  });

  it("applies a request with a key once, and records who sent it from where", async () => {
    const token = await cluster.newToken("acme/ci", "submitter");
    const headers = { "idempotency-key": randomUUID(), "berth-relayed-for": "10.6.6.6" };
    const start = () =>
      cluster.ask("POST", "jobs/acme/hello?start=true", { token, headers, localAddress: "127.0.0.9" });
    assert.equal(await cluster.ended((await start()).body.run), (await start()).body.run);
    const deeds = (await cluster.rest("GET", "audit")).items.filter((deed) => deed.by === "acme/ci");
    assert.deepEqual(
      deeds.map((deed) => [deed.action, deed.from]),
      [["start run", "127.0.0.9"]],
    );
  });

  it("lists the queue in order, page by page", async () => {
    for (const priority of [100, 10, 90, 50]) {
      await cluster.submit(`acme/p${priority}`, { priority, tasks: [fake("work", { runs_for: "1h" }, { count: 2 })] });
    }
    const first = await cluster.rest("GET", "queue?page_size=3");
    const rest = await cluster.rest("GET", `queue?page_token=${first.next_page_token}`);
    assert.deepEqual(
      [...first.items, ...rest.items].map((step) => step.job),
      ["p100", "p90", "p50", "p10"],
    );
  });

  it("shows a tenant nothing of another", async () => {
    const token = await cluster.newToken("other/eve", "admin");
    for (const { path } of operations.filter(({ verb }) => verb === "get")) {
      const { status, body } = await cluster.ask("GET", path, { token });
      assert.ok(status === 200 ? !/acme|hello|"n1"/.test(JSON.stringify(body)) : [403, 404].includes(status), path);
    }
  });

  it("is served with the certificate of an operator", async () => {
    const [key, certificate] = [cluster.path("key.pem"), cluster.path("certificate.pem")];
    const make = "req -x509 -newkey rsa:2048 -nodes -subj /CN=berth -addext subjectAltName=IP:127.0.0.1".split(" ");
    execFileSync("openssl", [...make, "-keyout", key, "-out", certificate], { stdio: "ignore" });
    const { url } = await cluster.addServer({ scheme: "https", "page-certificate": certificate, "page-key": key });
    assert.equal((await ask(url, { ca: fs.readFileSync(certificate) })).status, 200);
    const page = await suite.open(url, cluster.token, { ignoreHTTPSErrors: true });
    const [{ name, secure }] = await page.context().cookies();
    assert.ok(secure && name.startsWith("__Host-"));
  });
});
