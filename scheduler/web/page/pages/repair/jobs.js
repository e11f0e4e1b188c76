// The part of each job in a repair, or in its dry run.

import { traceLink } from "../../address.js";
import { path } from "../../api.js";
import { Message, percent } from "../../parts/basics.js";
import { JobName } from "../../parts/runs.js";
import { html } from "../../ui.js";
import { number, span } from "../../words.js";

const known = (ms) => (ms ? span(ms) : "–");

/** The newest span. Its link traces it. */
function spans({ tenant, job, spans }) {
  const newest = spans.at(-1)?.window;
  return html`<span title=${spans.map(({ window }) => window).join(", ")}>
    ${spans.length > 1 && "…, "}<a href=${traceLink(`${tenant}/${job} ${newest}`)}>${newest}</a>
  </span>`;
}

export const JOB = { name: "Job", cell: ({ tenant, job }) => html`<${JobName} tenant=${tenant} job=${job} />` };
export const WINDOWS = { name: "Windows", width: "16.5rem", cell: spans };
export const COSTS = [
  { name: "A run takes", width: "6.5rem", cell: (job) => known(job.run_takes_ms) },
  { name: "Core time", width: "6.5rem", cell: (job) => known(job.core_ms) },
];

/** The counts of a job in words. `ofRest` says what the windows are that no run has. */
export function counts({ windows, rebuilt, running, failed, left_stale }, ofRest) {
  const rest = windows - rebuilt - running - failed - left_stale;
  const all = Object.entries({ made: rebuilt, running, failed, [ofRest]: rest, "left stale": left_stale });
  return all.flatMap(([what, count]) => (count > 0 ? `${number(count)} ${what}` : [])).join(", ");
}

export function Progress({ of: { windows, rebuilt, running = 0, failed = 0, left_stale = 0 }, children }) {
  const parts = Object.entries({ good: rebuilt, busy: running, bad: failed, wait: left_stale });
  return html`<span class="use whole">
    <span>${children}</span>
    <span class="bar">
      ${parts.map(([kind, count]) => html`<span class=${kind} style=${{ width: percent(count, windows) }} />`)}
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
