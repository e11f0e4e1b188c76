// Submits a spec over REST and waits for the run to finish, failing over between servers.
//
//   export BERTH_URLS=https://a:7080,https://b:7080,https://c:7080 BERTH_TOKEN=...
//   npm install && npm run build
//   node example.js job.yaml TENANT JOB

import { randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import createClient from "openapi-fetch";

import type { paths } from "./api.js";

const servers = (process.env.BERTH_URLS ?? "http://127.0.0.1:7080").split(",");
let failures = 0;
let retryForMs = 15_000;

/** Retries on the next server when one fails, so each write needs an `Idempotency-Key`. */
async function failOver(request: Request): Promise<Response> {
  const { method, headers } = request;
  const { pathname, search } = new URL(request.url);
  const body = request.body && (await request.text());
  for (const deadline = Date.now() + retryForMs; ; failures++) {
    try {
      const url = new URL(pathname + search, servers[failures % servers.length]);
      const response = await fetch(url, { method, headers, body, signal: AbortSignal.timeout(5_000) });
      // A server can also fail in the middle of a response.
      const text = await response.text();
      if ([429, 503, 504].includes(response.status)) throw new Error(text);
      return new Response(text, response);
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(200);
    }
  }
}

function fail(error: unknown): never {
  console.error(typeof error === "string" ? error : JSON.stringify(error, null, 2));
  process.exit(1);
}

const api = createClient<paths>({
  baseUrl: servers[0],
  fetch: failOver,
  headers: { authorization: `Bearer ${process.env.BERTH_TOKEN}` },
});

const [file, tenant, job] = process.argv.slice(2);
if (!job) fail("usage: node example.js SPEC TENANT JOB");
const submitted = await api.POST("/v1/jobs/{tenant}/{job}", {
  params: { path: { tenant, job }, header: { "Idempotency-Key": randomUUID() } },
  body: { spec: await readFile(file, "utf8"), start: true },
});
const run = submitted.data?.run ?? fail(submitted.error);
console.log("started", run);

// The run continues during an outage of the servers, so the wait does too.
retryForMs = Infinity;
for (; ; await sleep(500)) {
  const { data, error } = await api.GET("/v1/runs/{run}", { params: { path: { run } } });
  if (error) fail(error);
  if (data.reason?.kind === "succeeded") break;
  if (data.state === "ended") fail(`the run did not succeed: ${data.reason?.text}`);
}
console.log("succeeded");
