import { runLink } from "../address.js";
import { Card, Choice, Heading, State, Time } from "../parts/basics.js";
import { TenantFilter, TextFilter } from "../parts/filters.js";
import { JobName, RunStrip } from "../parts/runs.js";
import { PagedTable } from "../parts/table.js";
import { html } from "../ui.js";

function lastRun({ runs: [run] }) {
  if (!run) return html`<span class="dim">never</span>`;
  return html`<a href=${runLink(run.id)}><${State} of=${run.status} /></a> <span class="dim"><${Time}
    ms=${run.created_ms} /></span>`;
}

function next(job) {
  if (job.pause || !job.enabled) return html`<${State} of=${job.enabled ? "paused" : "stopped"} />`;
  return html`<${Time} ms=${job.next_fire_ms} />`;
}

const COLUMNS = [
  { name: "Job", cell: (job) => html`<${JobName} tenant=${job.tenant} job=${job.name} />` },
  { name: "Last run", width: "13rem", cell: lastRun },
  { name: "History", width: "13.5rem", cell: (job) => html`<${RunStrip} runs=${job.runs} />` },
  { name: "Schedule", cell: (job) => job.starts ?? "–" },
  { name: "Next fire", width: "8rem", cell: next },
];

const NO_JOBS = "There are no jobs yet. `berth job example` shows some; `berth job apply FILE` adds one.";

export const Jobs = ({ query: { tenant, q, only } }) => html`
  <${Heading} title="Jobs">
    <${Choice} name="only" value=${only} choices=${{ "": "All", failing: "Failing" }} />
    <${TextFilter} label="Filter by name" value=${q} />
    <${TenantFilter} value=${tenant} />
  <//>
  <${Card}>
    <${PagedTable} label="Jobs" columns=${COLUMNS} parts=${["jobs"]} empty=${q || only ? "No job matches." : NO_JOBS}
      query=${{ tenant, name_contains: q?.toLowerCase(), failing_only: only === "failing", runs: 20 }} />
  <//>`;
