import { Card, Heading, SegmentedControl, State, Time } from "../components/basics.js";
import { TenantFilter, TextFilter } from "../components/filters.js";
import { Labels, SelectorFilter } from "../components/labels.js";
import { JobName, RunStrip } from "../components/runs.js";
import { PagedTable } from "../components/table.js";
import { runLink } from "../router.js";
import { html } from "../ui.js";
import { JOB_ACTIONS } from "./job/actions.js";

export function lastRun({ is_template, runs: [run] }) {
  if (is_template) return html`<span class="dim">in each child tenant</span>`;
  if (!run) return html`<span class="dim">never</span>`;
  return html`<a href=${runLink(run.id)}><${State} of=${run.status} /></a> <span class="dim"><${Time}
    ms=${run.created_ms} /></span>`;
}

function nextRun(job) {
  if (job.pause || !job.enabled) return html`<${State} of=${job.enabled ? "paused" : "stopped"} />`;
  if (job.triggers_inactive) return html`<span class="dim">not applied</span>`;
  if (job.health) return html`<span title=${job.health.text}><${State} of=${job.health.status} /></span>`;
  return html`<${Time} ms=${job.next_fire_ms} />`;
}

const COLUMNS = [
  { name: "Job", cell: (job) => html`<${JobName} tenant=${job.tenant} job=${job.name} />` },
  { name: "Owner and labels", cell: (job) => html`<bdi>${job.owner}</bdi> <${Labels} of=${job.labels} />` },
  { name: "Last run", width: "13rem", cell: lastRun },
  { name: "History", width: "13.5rem", cell: (job) => html`<${RunStrip} runs=${job.runs} />` },
  { name: "Schedule", cell: (job) => job.schedule_text ?? "–" },
  { name: "Next run", width: "8rem", cell: nextRun },
];

const FILTERS = { failing: { failing_only: true }, stuck: { unhealthy_only: true } };
const NO_JOBS = "No jobs yet. Run `berth job example` for templates, and `berth job apply FILE` to add one.";

export const Jobs = ({ query: { tenant, q, only, selector } }) => html`
  <${Heading} title="Jobs">
    <${SegmentedControl} name="only" value=${only} choices=${{ "": "All", failing: "Failing", stuck: "Stuck" }} />
    <${TextFilter} label="Filter by name" value=${q} />
    <${SelectorFilter} value=${selector} />
    <${TenantFilter} value=${tenant} />
  <//>
  <${Card}>
    <${PagedTable} label="Jobs" columns=${COLUMNS} parts=${["jobs"]}
      bulk=${JOB_ACTIONS} empty=${q || only || selector ? "No matching jobs." : NO_JOBS}
      query=${{ tenant, selector, name_contains: q?.toLowerCase(), ...FILTERS[only], runs: 20 }} />
  <//>`;
