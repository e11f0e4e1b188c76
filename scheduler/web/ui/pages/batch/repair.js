// Dialog that shows the dry run of a repair and then starts it.

import { api, request } from "../../api.js";
import { Action, Field, formValues } from "../../components/action.js";
import { Loaded } from "../../components/basics.js";
import { HiddenWindows } from "../../components/lineage.js";
import { Table } from "../../components/table.js";
import { duration, plural } from "../../format.js";
import { useFetch } from "../../live/hooks.js";
import { batchLink, navigate } from "../../router.js";
import { html, useState } from "../../ui.js";
import { hasTimes } from "../lineage/axis.js";
import { COSTS, JOB, Notes, WINDOWS, counts } from "./jobs.js";

const COLUMNS = [JOB, WINDOWS, { name: "Count", width: "8rem", cell: (job) => counts(job, "pending") }, ...COSTS];

export function StartRepair({ tenant, job, window, label }) {
  /** @type {ApiPath} */
  const parts = ["jobs", tenant, job, "repair"];
  const start = async (values) => navigate(batchLink((await request("POST", api(parts), { ...values, window })).id));
  return html`<${Action} label=${label} kind="primary" title="Repair ${tenant}/${job} ${window}" perform=${start}>
    <${DryRun} parts=${parts} window=${window} />
  <//>`;
}

function DryRun({ parts, window }) {
  const [values, setValues] = useState({});
  const plan = useFetch(api(parts, { ...values, window }));
  return html`
    <div class="columns dry-run" onInput=${({ target }) => setValues(formValues(target.form))}>
      <${Field} label="Windows of this job" name="only_stale">
        <option value="false">all</option>
        <option value="true">only stale</option>
      <//>
      <${Field} label="Concurrent runs" name="max_parallel" type="number" min="1" defaultValue="8" required />
    </div>
    <${Loaded} from=${plan}>${(data) => html`<${Plan} plan=${data} />`}<//>`;
}

const Plan = ({ plan: { total, estimated_ms, jobs, hidden } }) => html`
  <p class="note busy" role="status">
    <b>This rebuilds ${plural(total, jobs.some(({ ranges }) => ranges.some(hasTimes)) ? "window" : "table")}, each once and in dependency order.</b>
    ${estimated_ms > 0 && ` Based on past runs, it takes about ${duration(estimated_ms)}, given enough capacity.`}
  </p>
  <div class="card"><${Table} label="Dry run" columns=${COLUMNS} items=${jobs} /><${HiddenWindows} count=${hidden} /></div>
  <${Notes} jobs=${jobs} />`;
