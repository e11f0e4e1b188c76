import { go, runLink } from "../../address.js";
import { api, request } from "../../api.js";
import { Action, Field, formValues } from "../../parts/action.js";
import { Problem } from "../../parts/basics.js";
import { html, useRef, useState } from "../../ui.js";
import { counted, instant } from "../../words.js";

const INPUT_TYPES = { integer: "number", date: "date" };

const target = (job, ...rest) => api(["jobs", job.tenant, job.name, ...rest]);

function Param({ param: { name, kind, description, default: usual } }) {
  const hint = [description, usual !== null && `Default: ${usual}`].filter(Boolean).join(" · ");
  const field = { label: name, name, hint, required: usual === null };
  if (kind !== "bool") return html`<${Field} ...${field} type=${INPUT_TYPES[kind] ?? "text"} />`;
  return html`<${Field} ...${field}><option /><option>true</option><option>false</option><//>`;
}

export function Start({ job, params }) {
  const start = async (values) => {
    const given = Object.fromEntries(Object.entries(values).filter(([, value]) => value !== ""));
    go(runLink((await request("POST", target(job), { start: true, params: given })).run));
  };
  return html`<${Action} label="Run now" kind="primary" title="Run ${job.name}" perform=${start}>
    <p>This starts a run of version ${job.version}.</p>
    ${params.map((param) => html`<${Param} param=${param} />`)}
  <//>`;
}

export function Pause({ job }) {
  const set = (pause) => request("PUT", target(job, "pause"), { pause });
  if (job.pause) return html`<${Action} key="resume" label="Resume" perform=${() => set(null)} />`;
  const pause = ({ note, until }) => set({ note, until_ms: until ? Date.parse(until) : null });
  return html`<${Action} label="Pause" title="Pause ${job.name}" perform=${pause}>
    <p>The schedule starts no runs. Active runs go on.</p>
    <${Field} label="Note for others" name="note" />
    <${Field} label="Until" name="until" type="datetime-local" hint="Leave it empty to resume by hand." />
  <//>`;
}

function backfill(job, { from, until, ...rest }) {
  return request("POST", target(job, "backfills"), { from_ms: Date.parse(from), until_ms: Date.parse(until), ...rest });
}

export const Backfill = ({
  job,
}) => html`<${Action} label="Backfill" title="Run ${job.name} for instants that have passed"
  perform=${(values) => backfill(job, values)}><${BackfillFields} job=${job} /><//>`;

/** The fields, and what their values would start. */
function BackfillFields({ job }) {
  const [{ instants_ms: instants, error }, setPlan] = useState({});
  const latest = useRef();
  const preview = async ({ target: { form } }) => {
    const values = (latest.current = formValues(form));
    const plan = form.checkValidity()
      ? await backfill(job, { ...values, plan: true }).catch((error) => ({ error }))
      : {};
    if (latest.current === values) setPlan(plan);
  };
  const range = instants?.length > 0 && `, from ${instant(instants[0])} to ${instant(instants.at(-1))}`;
  return html`
    <div class="columns" onChange=${preview}>
      <${Field} label="From" name="from" type="datetime-local" required />
      <${Field} label="Until" name="until" type="datetime-local" required />
      <${Field} label="Instants" name="mode">
        <option value="missing">without a run</option>
        <option value="failed">without a success</option>
        <option value="all">all</option>
      <//>
      <${Field} label="Runs at a time" name="max_parallel" type="number" min="1" defaultValue="1" required />
    </div>
    ${instants && html`<p class="note busy" role="status">This starts ${counted(instants.length, "run")}${range}.</p>`}
    <${Problem} error=${error} />`;
}

export const BackfillNote = ({
  job,
  backfill: { id, by, instants, succeeded, failed },
}) => html`<div class="note busy line">
  <span><b>Backfill by <bdi>${by}</bdi>:</b> ${succeeded} of ${instants} succeeded, ${failed} failed.</span>
  <${Action} label="Cancel backfill" kind="danger" title="Cancel this backfill"
    perform=${() => request("POST", target(job, "backfills", id, "cancel"))}>
    <p>It starts no more runs, and its active runs are cancelled.</p>
  <//>
</div>`;
