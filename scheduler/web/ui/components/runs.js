// Components for lists of runs.

import { api, request } from "../api.js";
import { number, runCause, runStart, shortId, timestamp, tone } from "../format.js";
import { jobLink, runLink } from "../router.js";
import { html } from "../ui.js";
import { Elapsed, SegmentedControl, State, Time, percent } from "./basics.js";

export const JobName = ({ tenant, job, href = jobLink(tenant, job) }) =>
  html`<a href=${href} title="${tenant}/${job}"><span class="dim">${tenant}/</span>${job}</a>`;

export const RunId = ({ id }) => html`<a class="id" href=${runLink(id)}>${shortId(id)}</a>`;

export const RunDuration = ({ run }) => html`<${Elapsed} from=${runStart(run)} until=${run.ended_ms} />`;

export function TaskCounts({ run }) {
  const counts = { good: run.tasks_succeeded, bad: run.tasks_failed, busy: run.tasks_running };
  return html`<span class="usage">
    <span>${number(run.tasks_succeeded)}<span class="dim"> of ${number(run.tasks)}</span></span>
    <span class="bar">
      ${Object.entries(counts).map(
        ([kind, count]) => html`<span class=${kind} style=${{ width: percent(count, run.tasks) }} />`,
      )}
    </span>
  </span>`;
}

/** The latest runs of a job, newest on the right. */
export function RunStrip({ runs }) {
  const failed = runs.filter((run) => run.status === "failed").length;
  return html`<span class="strip" role="img" aria-label="${failed} of the last ${runs.length} runs failed">
    ${runs
      .toReversed()
      .map((run) => html`<span class=${tone(run.status)} title="${timestamp(run.created_ms)}: ${run.status}" />`)}
  </span>`;
}

const STATE_FILTERS = {
  "": "All",
  running: "Running",
  waiting: "Waiting",
  failed: "Failed",
  succeeded: "Succeeded",
  skipped: "Skipped",
};

export const StateFilter = ({ value }) => html`<${SegmentedControl} name="state" value=${value}
  choices=${STATE_FILTERS} />`;

/**
 * A second line for a cell, with the reason why a run failed.
 * @param {{ run: Schemas["RunView"] }} props
 */
export const Failure = ({ run: { failure } }) =>
  failure && html`<small class="failure bad" title=${failure}>${failure}</small>`;

/** @type {{ name: string, width?: string, cell: (run: Schemas["RunView"]) => unknown }[]} */
export const RUN_COLUMNS = [
  { name: "Run", width: "8rem", cell: (run) => html`<${RunId} id=${run.id} />` },
  {
    name: "Job",
    width: "24%",
    cell: (run) => html`<${JobName} tenant=${run.tenant} job=${run.job} /><${Failure} run=${run} />`,
  },
  { name: "State", width: "9rem", cell: (run) => html`<${State} of=${run.status} />` },
  { name: "Tasks", cell: (run) => html`<${TaskCounts} run=${run} />` },
  { name: "Trigger", cell: runCause },
  { name: "Logical date", width: "12rem", cell: (run) => timestamp(run.logical_date_ms) },
  { name: "Created", cell: (run) => html`<${Time} ms=${run.created_ms} />` },
  { name: "Duration", cell: (run) => html`<${RunDuration} run=${run} />` },
];

function cancel(run) {
  // The server accepts this, but nothing would be cancelled.
  if (run.state === "ended") throw new Error("the run has already finished");
  return request("POST", api(["runs", run.id, "cancel"]));
}

export const RUN_ACTIONS = {
  noun: "run",
  id: (run) => run.id,
  name: (run) => `${run.job} ${shortId(run.id)}`,
  actions: [
    {
      label: "Retry runs",
      form: html`<p>This reruns the failed tasks of each run.</p>`,
      perform: (run) => request("POST", api(["runs", run.id, "retry"])),
    },
    {
      label: "Cancel runs",
      kind: "danger",
      form: html`<p>This stops the running tasks and then runs any <code>finally</code> tasks.</p>`,
      perform: cancel,
    },
  ],
};
