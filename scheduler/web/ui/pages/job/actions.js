import { api, request } from "../../api.js";
import { Action, Field, formValues } from "../../components/action.js";
import { ErrorMessage, Message } from "../../components/basics.js";
import { capitalize, plural, timestamp } from "../../format.js";
import { batchLink, navigate } from "../../router.js";
import { html, useRef, useState } from "../../ui.js";

export const target = ({ tenant, name }, action) =>
  api(action ? ["jobs", tenant, name, action] : ["jobs", tenant, name]);

const resume = (job) => request("PUT", target(job, "pause"), { resume: true });
const pause = (job, { note, until }) =>
  request("PUT", target(job, "pause"), { pause: { note, until_ms: until ? Date.parse(until) : null } });

const PauseFields = () => html`
  <p>The schedule will not start new runs, and queued runs will wait. Active runs continue.</p>
  <${Field} label="Reason" name="note" />
  <${Field} label="Until" name="until" type="datetime-local" hint="Leave empty to resume manually." />`;

/** @param {Props<{ job: Schemas["JobView"] }>} props */
export function Pause({ job }) {
  if (job.pause || !job.enabled) return html`<${Action} key="resume" label="Resume" perform=${() => resume(job)} />`;
  return html`<${Action} label="Pause" title="Pause ${job.name}" perform=${(values) => pause(job, values)}>
    <${PauseFields} />
  <//>`;
}

/** @param {Props<{ job: Schemas["JobView"] }>} props */
export function Dismiss({ job }) {
  const dismiss = async (values) => {
    let reply;
    do reply = await request("POST", target(job, "dismiss"), values);
    while (reply.remaining > 0);
  };
  return html`<${Action} label="Dismiss" title="Dismiss stalled dates of ${job.name}" perform=${dismiss}>
    <p>Their runs will be cancelled, and they will be recorded as skipped. Leave both fields empty for all of them.</p>
    <${Field} label="From" name="from" ...${DATE_FIELD} required=${false} />
    <${Field} label="Until" name="until" ...${DATE_FIELD} required=${false} />
  <//>`;
}

function pauseSelected(job, values) {
  // The new pause would replace the existing one, and its end would resume the job.
  if (job.pause) throw new Error("the job is already paused, and its pause was kept");
  return pause(job, values);
}

export const JOB_ACTIONS = {
  noun: "job",
  id: (job) => `${job.tenant}/${job.name}`,
  actions: [
    { label: "Pause", form: html`<${PauseFields} />`, perform: pauseSelected },
    { label: "Resume", perform: resume },
  ],
};

const backfill = (job, values) => request("POST", target(job, "backfills"), values);

/** The server resolves these dates, because the browser's time zone need not be the job's. */
export const DATE_FIELD = {
  required: true,
  pattern: String.raw`\d{4}-\d\d-\d\d([T ]\d\d:\d\d.*)?|\d+d`,
  placeholder: "YYYY-MM-DD or YYYY-MM-DD HH:MM",
  hint: "Inclusive, in the job's time zone",
};

/** @param {Props<{ job: Schemas["JobView"] }>} props */
export function Backfill({ job }) {
  const start = async (values) => {
    const { id } = await backfill(job, values);
    if (id) navigate(batchLink(id));
  };
  return html`<${Action} label="Backfill" title="Backfill ${job.name}" perform=${start}>
    <${BackfillFields} job=${job} />
  <//>`;
}

/**
 * The form fields, with a preview of the runs that they would start.
 * @param {Props<{ job: Schemas["JobView"] }>} props
 */
function BackfillFields({ job }) {
  const [{ dates: planned, exclusions, error }, setPlan] = useState({ dates: null, exclusions: null, error: null });
  const dates = planned?.map((date) => date.logical_date_ms);
  const latest = useRef(null);
  const preview = async ({ target: { form } }) => {
    const values = (latest.current = formValues(form));
    const plan = form.checkValidity()
      ? await backfill(job, { ...values, dry_run: true }).catch((error) => ({ error }))
      : {};
    if (latest.current === values) setPlan(plan);
  };
  const range = dates?.length > 0 && `, from ${timestamp(dates[0])} to ${timestamp(dates.at(-1))}`;
  return html`
    <div class="columns" onInput=${preview}>
      <${Field} label="From" name="from" ...${DATE_FIELD} />
      <${Field} label="Until" name="until" ...${DATE_FIELD} />
      <${Field} label="Scheduled times" name="mode">
        <option value="missing">without a run</option>
        <option value="failed">without a successful run</option>
        <option value="all">all</option>
      <//>
      <${Field} label="Concurrent runs" name="max_parallel" type="number" min="1" defaultValue="1" required />
    </div>
    ${dates && html`<p class="note busy" role="status">This starts ${plural(dates.length, "run")}${range}.</p>`}
    ${exclusions?.map((line) => html`<p class="note wait"><${Message} text=${capitalize(line)} /></p>`)}
    <${ErrorMessage} error=${error} />`;
}
