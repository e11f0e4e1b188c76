// Job templates (`for_each_tenant`) and their instances.

import { Card, SegmentedControl, State } from "../../components/basics.js";
import { JobName, RUN_ACTIONS, RUN_COLUMNS, RunStrip, StateFilter } from "../../components/runs.js";
import { PagedTable } from "../../components/table.js";
import { jobLink } from "../../router.js";
import { html } from "../../ui.js";
import { lastRun } from "../jobs.js";

const tenantLink = ({ tenant, job }) => (job ? html`<a href=${jobLink(tenant, job.name)}>${tenant}</a>` : tenant);
const result = ({ error, job }) => (error ? html`<span title=${error}>${error}</span>` : job && lastRun(job));

const COLUMNS = [
  { name: "Tenant", width: "11rem", cell: tenantLink },
  { name: "State", width: "8rem", cell: ({ state }) => html`<${State} of=${state} />` },
  { name: "Version", width: "6rem", cell: (instance) => instance.template_version ?? "–" },
  { name: "Last run or error", cell: result },
  { name: "History", width: "13.5rem", cell: ({ job }) => job && html`<${RunStrip} runs=${job.runs} />` },
];

/** The state of a template in each child tenant, and the runs of all of them. */
export function Instances({ job: { tenant, name }, query: { only, state } }) {
  const filter = html`<${SegmentedControl} name="only" value=${only} choices=${{ "": "All", outdated: "Outdated" }} />`;
  return html`
    <${Card} title="Tenants" tools=${filter}>
      <${PagedTable} label="Tenants" columns=${COLUMNS} parts=${["jobs", tenant, name, "instances"]}
        query=${{ outdated_only: only === "outdated", runs: 20 }}
        empty=${only ? "All tenants are up to date." : `This job applies to no child of ${tenant} yet.`} />
    <//>
    <${Card} title="Runs" tools=${html`<${StateFilter} value=${state} />`}>
      <${PagedTable} label="Runs" columns=${RUN_COLUMNS} bulk=${RUN_ACTIONS} parts=${["runs"]}
        query=${{ tenant, job: name, statuses: state }} empty="No matching runs." />
    <//>`;
}

export const InstanceOf = ({ job }) => html`<p class=${job.template_error ? "note wait" : "note"}>
  This job is an instance of the template <${JobName} tenant=${job.template_tenant} job=${job.name} />.
  ${job.template_error && html` <b>It is blocked: </b>${job.template_error}`}
</p>`;
