// The progress of a batch, and the per-job details of a repair or its dry run.

import { path } from "../../api.js";
import { Message, percent } from "../../components/basics.js";
import { JobName } from "../../components/runs.js";
import { duration, number, plural } from "../../format.js";
import { batchLink, traceLink } from "../../router.js";
import { html } from "../../ui.js";
import { hasTimes } from "../lineage/axis.js";

const OPEN_SHOWN = 3;

const estimate = (ms) => (ms ? duration(ms) : "–");

/** Shows the latest range, linked to its trace. */
function latestRange({ tenant, job, ranges }) {
  const newest = ranges.at(-1)?.window;
  return html`<span title=${ranges.map(({ window }) => window).join(", ")}>
    ${ranges.length > 1 && "…, "}<a href=${traceLink(`${tenant}/${job} ${newest}`)}>${ranges.every(hasTimes) ? newest : "(table)"}</a>
  </span>`;
}

export const JOB = { name: "Job", cell: ({ tenant, job }) => html`<${JobName} tenant=${tenant} job=${job} />` };
export const WINDOWS = { name: "Windows", width: "16.5rem", cell: latestRange };
export const COSTS = [
  { name: "Time per run", width: "6.5rem", cell: (job) => estimate(job.estimated_run_ms) },
  { name: "CPU time", width: "6.5rem", cell: (job) => estimate(job.core_ms) },
];

/** Formats a job's window counts. `restLabel` describes the windows that have no run. */
export function counts({ total, succeeded: rebuilt, skipped, running, failed, left_stale }, restLabel) {
  const rest = total - rebuilt - skipped - running - failed - left_stale;
  const all = Object.entries({ rebuilt, skipped, running, failed, [restLabel]: rest, "left stale": left_stale });
  return all.flatMap(([label, count]) => (count > 0 ? `${number(count)} ${label}` : [])).join(", ");
}

export const isOpen = ({ state }) => !["succeeded", "cancelled"].includes(state);

/** Formats a batch's counts. */
export function summary({ kind, total, succeeded, skipped, failed }) {
  const done = kind === "repair" ? `${plural(total, "window")} rebuilt` : `${plural(total, "date")} succeeded`;
  const others = Object.entries({ skipped, failed }).map(([label, count]) => count && `${number(count)} ${label}`);
  return [`${number(succeeded)} of ${done}`, ...others].filter(Boolean).join(", ");
}

/**
 * Shows one line for each of the newest batches that have neither succeeded nor been cancelled. A failed batch is
 * shown only if it is its job's newest. `batches` is ordered newest first.
 */
export function OpenBatches({ batches = [] }) {
  const line = (batch) => html`<p class="note line ${{ running: "busy", failed: "bad" }[batch.state] ?? "wait"}">
    <span><b>The ${batch.kind} of ${batch.tenant}/${batch.job} ${batch.range}
      ${batch.state === "failed" ? " has failed" : ` is ${batch.state}`}: </b>${summary(batch)}.</span>
    <a href=${batchLink(batch.id)}>Show ${batch.kind} ${batch.id}</a>
  </p>`;
  const newestOf = ({ tenant, job }) => batches.find((other) => other.tenant === tenant && other.job === job);
  const isShown = (batch) => isOpen(batch) && (batch.state !== "failed" || batch === newestOf(batch));
  return batches.filter(isShown).slice(0, OPEN_SHOWN).map(line);
}

export function Progress({ of: { total, succeeded, running, failed, skipped = 0, left_stale = 0 }, children }) {
  const parts = Object.entries({ good: succeeded + skipped, busy: running, bad: failed, wait: left_stale });
  return html`<span class="usage full-width">
    <span>${children}</span>
    <span class="bar">
      ${parts.map(([kind, count]) => html`<span class=${kind} style=${{ width: percent(count, total) }} />`)}
    </span>
  </span>`;
}

function Note({ of: { tenant, job, note, failed } }) {
  const runs = path(["jobs", tenant, job], { state: "failed" });
  return html`<p class="note line ${failed ? "bad" : "wait"}">
    <span><b>${tenant}/${job}: </b><${Message} text=${note} /></span>
    ${failed > 0 && html`<a href=${runs}>Show failed runs</a>`}
  </p>`;
}

export const Notes = ({ jobs }) => jobs.map((job) => job.note && html`<${Note} of=${job} />`);
