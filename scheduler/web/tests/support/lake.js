// Fixture: a pipeline of four jobs in two tenants, with a week of windows.

import { fake, shell } from "./cluster.js";

const HOUR = "${window:%Y/%m/%d/%H}";
const DAY = "${window:%Y/%m/%d}";
const WEEK = "2026-03-01..2026-03-07";

/** Runs of `analytics/clean` wait for the gate `clean`. */
export async function setUpLake(cluster) {
  await cluster.addServer();
  await cluster.addAgent("fra-01");
  await Promise.all([cluster.addTenant("analytics"), cluster.addTenant("billing")]);
  const tasks = [fake("main")];
  const jobs = {
    "analytics/ingest": { outputs: `/lake/raw/${HOUR}/`, tasks },
    "analytics/clean": {
      inputs: `/lake/raw/${HOUR}/`,
      outputs: `/lake/clean/${HOUR}/`,
      tasks: [shell("main", cluster.gate("clean"))],
    },
    "analytics/daily": {
      inputs: `/lake/clean/${HOUR}/`,
      outputs: { uri: `/lake/daily/${DAY}/`, readers: "billing" },
      tasks,
    },
    "billing/invoices": { inputs: { uri: `/lake/daily/${DAY}/`, from: "analytics" }, outputs: `/bills/${DAY}/`, tasks },
  };
  for (const [job, fields] of Object.entries(jobs)) {
    await cluster.submit(job, fields, {});
    await cluster.rest("POST", `jobs/${job}/accept`, { window: WEEK });
  }
}
