// Fixture: three nodes with the workload of a small company.

import { fake, shell } from "./cluster.js";

const DAY_MS = 86_400_000;

/** A pipeline whose step `load` fails until the gate `repaired` is open. */
function orders(cluster) {
  const load = `echo "connecting to warehouse.internal:5432"
    for part in 1 2 3 4 5 6; do echo "part $part of 8: $((12000 + part * 137)) rows copied"; sleep 0.1; done
    test -e ${cluster.path("repaired")} && echo "all parts are loaded" && exit
    echo "ERROR: COPY orders, part 7: connection reset by peer" >&2; exit 3`;
  return {
    schedule: { cron: "0 2 29 2 *", timezone: "Europe/Berlin" },
    notify: "ops",
    tasks: [
      fake("extract", { runs_for: "1s" }),
      fake("transform", { runs_for: "1500ms" }, { after: ["extract"], count: 3 }),
      fake("rates", { runs_for: "700ms" }, { after: ["extract"] }),
      shell("load", load, { after: ["transform", "rates"], retry: { max_attempts: 2, backoff: { initial: "1s" } } }),
      fake("publish", {}, { after: ["load"] }),
    ],
  };
}

export async function setUpCompany(cluster) {
  await cluster.addServer();
  for (const name of ["fra-01", "fra-02", "ams-01"]) await cluster.addAgent(name);
  await cluster.addTenant("analytics", { cpu: 20_000, memory: 64 * 2 ** 30 });
  await cluster.addTenant("research", { cpu: 20_000, memory: 96 * 2 ** 30 });
  await cluster.addTenant("billing");
  const long = (name, count, cpu, memory) => ({
    tasks: [fake(name, { runs_for: "2h" }, { count, resources: { cpu, memory } })],
  });
  await cluster.submit("analytics/sessionize", long("shard", 7, "1500m", "4Gi"));
  const waiting = await cluster.submit("research/train-ranker", long("fold", 10, "3", "12Gi"));
  await cluster.submit("billing/month-end", long("ledger", 4, "2", "6Gi"));
  for (const [job, cron, days] of [
    ["billing/invoices", "30 5 * * *", 60],
    ["analytics/dashboards", "15 * * * *", 20],
    ["research/features", "0 */6 * * *", 12],
  ]) {
    for (let ago = days; ago > 0; ago--) {
      const spec = { schedule: { cron }, tasks: [fake("main", { exit_code: Number(ago % 17 === 0) })] };
      // Starting a run never replaces a scheduled job, so the spec is applied first.
      await cluster.submit(job, spec, {});
      const as_of = new Date(Date.now() - ago * DAY_MS).toISOString();
      await cluster.submit(job, spec, { start: true, force: true, as_of });
    }
  }
  await cluster.submit("analytics/orders", orders(cluster), {});
  return { waiting, failed: await cluster.waitForRun(await cluster.submit("analytics/orders")) };
}
