import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHmac, randomUUID } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import http2 from "node:http2";
import net from "node:net";
import { describe, it } from "node:test";

import { setUp } from "./support/browser.js";
import { fake, httpRequest, shell, until } from "./support/cluster.js";

/** Paths that need a query, an action, or a job with data or events. */
const CONCRETE_PATHS = {
  "/v1/batches/{id}/{action}": "/v1/batches/1/pause",
  "/v1/erasures/{name}": "/v1/erasures/leaver",
  "/v1/lineage": "/v1/lineage?tenant=acme&subject=hello-data",
  "/v1/jobs/{tenant}/{job}/repair": "/v1/jobs/acme/hello-data/repair?window=2026-03-01",
  "/v1/jobs/{tenant}/{job}/events": "/v1/jobs/acme/hello-events/events",
  "/v1/jobs/{tenant}/{job}/instances": "/v1/jobs/acme/hello-template/instances",
};

/** The served OpenAPI document. */
let openapi;

/** Checks that a value matches the schema's types, has all required fields, and has no undeclared ones. */
function assertConforms(value, schema, path) {
  assert.ok(schema, `${path} is not in the schema`);
  if (schema.$ref) return assertConforms(value, openapi.components.schemas[schema.$ref.split("/").pop()], path);
  if (schema.anyOf) return assertConforms(value, schema.anyOf[value === null ? 1 : 0], path);
  const type =
    value === null ? "null" : Array.isArray(value) ? "array" : Number.isInteger(value) ? "integer" : typeof value;
  const types = [schema.type].flat().flatMap((name) => (name === "number" ? [name, "integer"] : name));
  assert.ok(types.includes(type), `${path} is ${type}, not ${schema.type}`);
  assert.ok(schema.enum?.includes(value) ?? true, `${path} is ${value}, not one of ${schema.enum}`);
  for (const name of schema.required ?? []) assert.ok(name in value, `${path}.${name} is missing`);
  for (const [name, inner] of typeof value === "object" ? Object.entries(value ?? {}) : []) {
    assertConforms(inner, schema.items || schema.additionalProperties || schema.properties[name], `${path}.${name}`);
  }
}

describe("REST", () => {
  let cluster, run, operations;
  const suite = setUp(async (created) => {
    cluster = created;
    await cluster.addServer();
    await cluster.addAgent("n1");
    await Promise.all([cluster.addTenant("acme", { cpu: 100 }), cluster.addTenant("other")]);
    const job = { schedule: { cron: "0 2 1 1 *" }, tasks: [shell("say", "echo hello")] };
    await cluster.submit("acme/hello", job, {});
    run = await cluster.waitForRun(await cluster.submit("acme/hello", job));
    await cluster.submit("acme/hello-data", { outputs: "/hello/${window:%Y/%m/%d}/", tasks: [fake("make")] }, {});
    await cluster.submit("acme/hello-events", { events: { names: "order" }, tasks: [fake("take")] }, {});
    await cluster.submit("acme/hello-template", { for_each_tenant: true, tasks: [fake("each")] }, {});
    await cluster.rest("POST", "jobs/acme/hello-data/repair", { window: "2026-03-01" });
    await cluster.rest("POST", "events/acme/order", { id: "first" });
    await until("all runs", async () => {
      const { items } = await cluster.rest("GET", "runs?statuses=succeeded");
      return items.length === 3;
    });
    openapi = await cluster.rest("GET", "openapi.json");
    const name = (path) => (path.includes("nodes") ? "n1" : "acme");
    const fillPath = (path) =>
      (CONCRETE_PATHS[path] ?? path)
        .slice(4)
        .replace(/{(\w+)}/g, (_, field) => ({ tenant: "acme", job: "hello", run, name: name(path) })[field] ?? 1);
    operations = Object.entries(openapi.paths).flatMap(([path, verbs]) =>
      Object.entries(verbs).map(([verb, { responses }]) => ({
        verb,
        path: fillPath(path),
        content: responses[200].content,
      })),
    );
  });

  it("returns the same JSON as the CLI", async () => {
    assert.deepEqual((await cluster.rest("GET", "runs")).items, (await cluster.berth("run list")).runs);
    const [line] = (await cluster.rest("GET", `runs/${run}/logs?stream=stdout`)).split("\n");
    assert.equal(JSON.parse(line).text, "hello\n");
  });

  it("conforms to its OpenAPI document", async () => {
    await cluster.berth("pool apply acme");
    await cluster.addTenant("leaver");
    await cluster.rest("POST", "tenants/leaver/erase", {});
    await cluster.rest("PUT", "calendars/acme/acme");
    await cluster.submit("acme/acme", { kind: "Service", fake: {}, replicas: 0 }, {});
    for (const { path, content } of operations.filter(
      ({ verb, path }) => verb === "get" && !/^blobs|logs|notifications\/|\/metrics$/.test(path),
    )) {
      assertConforms(await cluster.rest("GET", path), content["application/json"].schema, path);
    }
  });

  it("rejects unauthenticated requests, and writes by viewers", async () => {
    const viewer = await cluster.newToken("vera", "viewer");
    for (const { verb, path } of operations.filter(({ path }) => !/^(session|hooks)/.test(path))) {
      assert.equal((await httpRequest(`${cluster.url}/v1/${path}`, { method: verb })).status, 401, path);
      for (const token of ["", ".", "berth_wrong"])
        assert.equal((await cluster.request(verb, path, { token })).status, 401, path);
      if (verb === "get" || /validate|jobs\/plan|live/.test(path)) continue;
      assert.equal((await cluster.request(verb, path, { token: viewer })).status, 403, path);
    }
  });

  it("does not gain the server's privileges if a forwarded request has no token", async (test) => {
    const grpc = http2.connect("http://berth", { createConnection: () => net.connect(cluster.servers[0].socket) });
    test.after(() => grpc.destroy());
    const grpcStatus = async (headers) => {
      const call = grpc.request({ ":method": "POST", ":path": "/berth.v1.Tokens/WhoAmI", ...headers });
      const [response] = await once(call.end(Buffer.alloc(5)), "response");
      return response["grpc-status"];
    };
    const UNAUTHENTICATED = "16";
    assert.equal(await grpcStatus({}), undefined);
    assert.equal(await grpcStatus({ "berth-relayed-for": "10.0.0.1" }), UNAUTHENTICATED);
  });

  it("applies an idempotent request once, and audits its user and address", async () => {
    const token = await cluster.newToken("acme/ci", "submitter");
    const headers = { "idempotency-key": randomUUID(), "berth-relayed-for": "10.6.6.6" };
    const start = () =>
      cluster.request("POST", "jobs/acme/hello?start=true", { token, headers, localAddress: "127.0.0.9" });
    assert.equal(await cluster.waitForRun((await start()).body.run), (await start()).body.run);
    const events = (await cluster.rest("GET", "audit")).items.filter((event) => event.by === "acme/ci");
    assert.deepEqual(
      events.map((event) => [event.action, event.from]),
      [["start run", "127.0.0.9"]],
    );
  });

  it("creates a token that the CLI accepts, but none above the caller's role", async () => {
    const body = { tenant: "acme", name: "ada", role: "admin" };
    const { token } = await cluster.rest("POST", "tokens", body);
    const env = { ...cluster.env, BERTH_TOKEN: token, BERTH_SERVER: cluster.servers[0].address };
    assert.match(String(execFileSync(cluster.path("berth"), ["job", "list"], { env })), /hello/);
    const status = async (options) => (await cluster.request("POST", "tokens", { token, body, ...options })).status;
    assert.equal(await status({}), 409);
    assert.equal(await status({ body: { name: "boss", role: "operator" } }), 403);
    assert.equal(await status({ headers: { "idempotency-key": randomUUID() } }), 400);
  });

  it("does not let a session create tokens", async () => {
    const session = await httpRequest(`${cluster.url}/v1/session`, { method: "POST", body: { token: cluster.token } });
    const { content } = operations.find(({ verb, path }) => verb === "post" && path === "session");
    assertConforms(session.body, content["application/json"].schema, "session");
    const headers = { cookie: session.headers["set-cookie"][0].split(";")[0], "berth-csrf": session.body.csrf_token };
    const { body } = await httpRequest(`${cluster.url}/v1/tokens?name=x&role=viewer`, { method: "POST", headers });
    assert.match(body.error.message, /cannot create a token from a browser session/);
  });

  it("sets a secret that a task can read, and deletes it", async () => {
    await cluster.rest("PUT", "secrets/acme/db%2Fpassword", { value: "hunter2" });
    const task = shell("check", 'test "$WORD" = hunter2', { env: { WORD: "${secrets.db/password}" } });
    const checked = await cluster.waitForRun(await cluster.submit("acme/check", { tasks: [task] }));
    assert.equal((await cluster.rest("GET", `runs/${checked}`)).reason.kind, "succeeded");
    await cluster.rest("DELETE", "secrets/acme/db%2Fpassword?force=true");
    assert.deepEqual((await cluster.rest("GET", "secrets")).items, []);
  });

  it("starts one run for a signed webhook, and reveals nothing to an unauthenticated sender", async (test) => {
    const [key, body] = ["a key of the sender", { order: 1042 }];
    await cluster.rest("PUT", "secrets/acme/events%2Forder", { value: `whsec_${btoa(key)}` });
    test.after(() => cluster.rest("DELETE", "secrets/acme/events%2Forder?force=true"));
    const send = ({ id = "forged", tenant = "acme", secret = key, age_s = 0 }) => {
      const time = Math.floor(Date.now() / 1000) - age_s;
      const signature = createHmac("sha256", secret)
        .update(`${id}.${time}.${JSON.stringify(body)}`)
        .digest("base64");
      const headers = { "webhook-id": id, "webhook-timestamp": time, "webhook-signature": `v1,${signature}` };
      return httpRequest(`${cluster.url}/v1/hooks/${tenant}/order`, { method: "POST", headers, body });
    };
    const [first, second] = [(await send({ id: "msg-1" })).body, (await send({ id: "msg-1" })).body];
    assertConforms(
      first,
      operations.find(({ path }) => path.startsWith("hooks")).content["application/json"].schema,
      "hook",
    );
    assert.deepEqual([first.jobs, second.jobs, second.duplicates], [["hello-events"], [], ["hello-events"]]);
    const rejections = await Promise.all([{ secret: "wrong" }, { age_s: 600 }, { tenant: "nobody" }].map(send));
    for (const { status, body } of rejections) assert.deepEqual([status, body], [403, rejections[0].body]);
    const events = async () => (await cluster.rest("GET", "jobs/acme/hello-events/events")).events;
    const started = await cluster.waitForRun(await until("a run", async () => (await events())[0].run));
    assert.equal((await cluster.rest("GET", `runs/${started}`)).params.events.trim(), JSON.stringify(body));
    assert.deepEqual(
      (await events()).map(({ id }) => id),
      ["msg-1", "first"],
    );
    assert.equal((await cluster.rest("GET", "runs?job=hello-events&tenant=acme")).items.length, 2);
  });

  it("keeps what an update does not mention, and clears what its mask names", async () => {
    const apply = async (fields, update_mask) => {
      await cluster.rest("POST", "tenants", { tenants: [{ name: "merged", ...fields }], update_mask });
      const { weight, limit } = await cluster.rest("GET", "tenants/merged");
      return { weight, limit };
    };
    await apply({ weight: 0.5, limit: { memory: 2 ** 30 } });
    assert.deepEqual(await apply({ limit: { cpu: 100 } }), { weight: 0.5, limit: { cpu: 100, memory: 2 ** 30 } });
    assert.deepEqual(await apply({}, "weight,limit.memory"), { weight: 1, limit: { cpu: 100 } });
  });

  it("updates cluster settings", async () => {
    const ids = { first: 2_000_000_000, count: 10_000_000 };
    await cluster.rest("PUT", "cluster/stop-after", { seconds: 777 });
    await cluster.rest("PATCH", "cluster/retention", { failed_ms: 7_200_000 });
    await cluster.rest("PUT", "cluster/blob-space", { bytes: 2 ** 35 });
    await cluster.rest("PUT", "cluster/state-memory", { bytes: 2 ** 30 });
    await cluster.rest("PUT", "cluster/user-ids", { ids });
    const { stop_after_s, retention, user_ids } = await cluster.rest("GET", "status");
    assert.deepEqual([stop_after_s, retention.failed_ms, user_ids], [777, 7_200_000, ids]);
  });

  it("responds while unauthenticated clients exhaust their connection limit", async (test) => {
    const headers = { authorization: `Bearer ${cluster.token}` };
    const body = JSON.stringify({ topics: { all: "/v1/tenants" } });
    const live = await fetch(`${cluster.url}/v1/live`, { method: "POST", headers, body });
    const anonymous = [];
    test.after(() => anonymous.forEach((socket) => socket.destroy()));
    while (anonymous.length < 1_100) {
      anonymous.push(net.connect(new URL(cluster.url).port, "127.0.0.1").resume());
      await once(anonymous.at(-1), "connect");
    }
    await until("the first idle connection to close", () => anonymous[0].closed, 20_000);
    await cluster.addTenant("latecomer");
    for await (const chunk of live.body) if (Buffer.from(chunk).includes("latecomer")) return;
    assert.fail("an authenticated connection was closed");
  });

  it("paginates the queue in priority order", async () => {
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

  it("isolates tenants from each other", async () => {
    const token = await cluster.newToken("other/eve", "admin");
    for (const { path } of operations.filter(({ verb }) => verb === "get")) {
      const { status, body } = await cluster.request("GET", path, { token });
      // The audit log quotes the caller's own denied requests.
      const text = JSON.stringify(body).replaceAll("tenant `acme` does not exist or is not visible", "");
      assert.ok(status === 200 ? !/acme|hello|"n1"/.test(text) : [403, 404].includes(status), `${path}: ${text}`);
    }
  });

  it("is served with a custom certificate", async () => {
    const [key, certificate] = [cluster.path("key.pem"), cluster.path("certificate.pem")];
    const args = "req -x509 -newkey rsa:2048 -nodes -subj /CN=berth -addext subjectAltName=IP:127.0.0.1".split(" ");
    execFileSync("openssl", [...args, "-keyout", key, "-out", certificate], { stdio: "ignore" });
    const { url } = await cluster.addServer({ scheme: "https", "ui-certificate": certificate, "ui-key": key });
    assert.equal((await httpRequest(url, { ca: fs.readFileSync(certificate) })).status, 200);
    const page = await suite.open(url, cluster.token, { ignoreHTTPSErrors: true });
    const [{ name, secure }] = await page.context().cookies();
    assert.ok(secure && name.startsWith("__Host-"));
  });
});
