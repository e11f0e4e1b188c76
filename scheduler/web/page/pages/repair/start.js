// Shows the dry run of a repair, and then starts it.

import { go, repairLink } from "../../address.js";
import { api, request } from "../../api.js";
import { useOnce } from "../../live/hooks.js";
import { Action, Field, formValues } from "../../parts/action.js";
import { Loaded } from "../../parts/basics.js";
import { Hidden } from "../../parts/lineage.js";
import { Table } from "../../parts/table.js";
import { html, useState } from "../../ui.js";
import { counted, span } from "../../words.js";
import { COSTS, JOB, Notes, WINDOWS, counts } from "./jobs.js";

const COLUMNS = [JOB, WINDOWS, { name: "Count", width: "8rem", cell: (job) => counts(job, "to make") }, ...COSTS];

export function StartRepair({ tenant, job, window, label }) {
  const parts = ["jobs", tenant, job, "repair"];
  const start = async (values) => go(repairLink((await request("POST", api(parts), { ...values, window })).id));
  return html`<${Action} label=${label} kind="primary" title="Repair ${tenant}/${job} ${window}" perform=${start}>
    <${DryRun} parts=${parts} window=${window} />
  <//>`;
}

function DryRun({ parts, window }) {
  const [values, setValues] = useState({});
  const plan = useOnce(api(parts, { ...values, window }));
  return html`
    <div class="columns dry-run" onInput=${({ target }) => setValues(formValues(target.form))}>
      <${Field} label="Windows of this job" name="only_stale">
        <option value="false">all</option>
        <option value="true">only those that are stale</option>
      <//>
      <${Field} label="Runs at a time" name="max_parallel" type="number" min="1" defaultValue="8" required />
    </div>
    <${Loaded} from=${plan}>${(data) => html`<${Plan} plan=${data} />`}<//>`;
}

const Plan = ({ plan: { windows, takes_ms, jobs, hidden } }) => html`
  <p class="note busy" role="status">
    <b>This makes ${counted(windows, "window")}, each once and after its inputs.</b>
    ${takes_ms > 0 && ` If there is room, it takes about ${span(takes_ms)}, as past runs show.`}
  </p>
  <div class="card"><${Table} label="Dry run" columns=${COLUMNS} items=${jobs} /><${Hidden} count=${hidden} /></div>
  <${Notes} jobs=${jobs} />`;
