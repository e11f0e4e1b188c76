// Runs in lists.

import { jobLink, runLink } from "../address.js";
import { html } from "../ui.js";
import { instant, number, runCause, shortId, tone } from "../words.js";
import { Choice, Lasted, State, Time, percent } from "./basics.js";

export const JobName = ({ tenant, job, href = jobLink(tenant, job) }) =>
  html`<a href=${href} title="${tenant}/${job}"><span class="dim">${tenant}/</span>${job}</a>`;

export const RunId = ({ id }) => html`<a class="id" href=${runLink(id)}>${shortId(id)}</a>`;

/** A run that was repeated counts from then on, as in `berth run list`. */
export const Took = ({ run }) => html`<${Lasted} from=${run.retries?.at_ms ?? run.created_ms} until=${run.ended_ms} />`;

export function TaskCounts({ run }) {
  const counts = { good: run.tasks_succeeded, bad: run.tasks_failed, busy: run.tasks_running };
  return html`<span class="use">
    <span>${number(run.tasks_succeeded)}<span class="dim"> of ${number(run.tasks)}</span></span>
    <span class="bar">
      ${Object.entries(counts).map(
        ([kind, count]) => html`<span class=${kind} style=${{ width: percent(count, run.tasks) }} />`,
      )}
    </span>
  </span>`;
}

/** The latest runs of a job, the newest at the right. */
export function RunStrip({ runs }) {
  const failed = runs.filter((run) => run.status === "failed").length;
  return html`<span class="strip" role="img" aria-label="${failed} of the last ${runs.length} runs failed">
    ${runs
      .toReversed()
      .map((run) => html`<span class=${tone(run.status)} title="${instant(run.created_ms)}: ${run.status}" />`)}
  </span>`;
}

export const StateFilter = ({ value }) => html`<${Choice} name="state" value=${value}
  choices=${{ "": "All", running: "Running", waiting: "Waiting", failed: "Failed", succeeded: "Succeeded" }} />`;

export const RUN_COLUMNS = [
  { name: "Run", width: "8rem", cell: (run) => html`<${RunId} id=${run.id} />` },
  { name: "Job", width: "24%", cell: (run) => html`<${JobName} tenant=${run.tenant} job=${run.job} />` },
  { name: "State", width: "9rem", cell: (run) => html`<${State} of=${run.status} />` },
  { name: "Tasks", cell: (run) => html`<${TaskCounts} run=${run} />` },
  { name: "Cause", cell: runCause },
  { name: "Scheduled for", width: "12rem", cell: (run) => instant(run.nominal_ms) },
  { name: "Created", cell: (run) => html`<${Time} ms=${run.created_ms} />` },
  { name: "Took", cell: (run) => html`<${Took} run=${run} />` },
];
