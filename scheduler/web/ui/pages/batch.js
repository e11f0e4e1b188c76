import { api, request } from "../api.js";
import { Action } from "../components/action.js";
import { Card, Elapsed, Heading, Loaded, Properties, State } from "../components/basics.js";
import { HiddenWindows } from "../components/lineage.js";
import { Table } from "../components/table.js";
import { assignments, capitalize, duration, plural, timestamp } from "../format.js";
import { useLive } from "../live/hooks.js";
import { jobLink, traceLink } from "../router.js";
import { html } from "../ui.js";
import { COSTS, JOB, Notes, Progress, WINDOWS, counts, isOpen, summary } from "./batch/jobs.js";

const DATES_SHOWN = 200;
const DATE_COLUMNS = [
  { name: "Logical date", cell: (date) => timestamp(date.logical_date_ms) },
  { name: "State", cell: (date) => html`<${State} of=${date.state} />` },
];

export function Batch({ parts }) {
  const live = useLive(api(parts));
  const batch = live.data;
  if (!batch) return html`<${Heading} title="Batch" /><${Loaded} from=${live} />`;
  const { id, kind, tenant, job, range, state } = batch;
  const isRepair = kind === "repair";
  const breadcrumbs = html`<a href="/batches">Batches</a> / ${id}`;
  return html`
    <${Heading} title="${capitalize(kind)} of ${tenant}/${job} ${range}" breadcrumbs=${breadcrumbs} state=${state}>
      <a class="button" href=${jobLink(tenant, job)}>Show job</a>
      ${isRepair && html`<a class="button" href=${traceLink(`${tenant}/${job} ${range}`)}>Show lineage</a>`}
      ${isOpen(batch) && html`<${Actions} batch=${batch} />`}
    <//>
    <${Properties} of=${properties(batch)} />
    ${!isOpen(batch) && html`<${Report} batch=${batch} />`}
    <${Notes} jobs=${isRepair ? batch.jobs : [batch]} />
    <${isRepair ? Jobs : Dates} batch=${batch} />`;
}

const properties = (batch) => ({
  Started: timestamp(batch.created_ms),
  "Started by": html`<bdi>${batch.by}</bdi>`,
  Duration: html`<${Elapsed} from=${batch.created_ms} until=${batch.ended_ms} />`,
  Progress: html`<${Progress} of=${batch}>${summary(batch)}<//>`,
  Parameters: assignments(batch.params),
  "Concurrent runs": batch.max_parallel,
  "Time remaining": batch.estimated_ms > 0 && `about ${duration(batch.estimated_ms)}, given enough capacity`,
});

function Actions({ batch: { id, kind, state } }) {
  const post = (action) => () => request("POST", api(["batches", id, action]));
  const resume = { paused: "Resume", failed: "Retry failed runs" }[state];
  return html`
    ${
      resume
        ? html`<${Action} key="resume" label=${resume} kind="primary" perform=${post("resume")} />`
        : html`<${Action} key="pause" label="Pause" perform=${post("pause")} />`
    }
    <${Action} label="Cancel ${kind}" kind="danger" title="Cancel this ${kind}" perform=${post("cancel")}>
      <p>This stops the ${kind} and cancels its unfinished runs.${kind === "repair" && " The remaining windows stay stale."}</p>
    <//>`;
}

/** @param {Props<{ batch: Schemas["BatchView"] }>} props */
function Report({ batch }) {
  const { kind, state, total, succeeded, skipped, jobs, created_ms, ended_ms } = batch;
  const left = jobs.reduce((sum, job) => sum + job.left_stale, total - succeeded - skipped);
  return html`<section class="note ${left ? "wait" : "good"}" aria-label="Report">
    <b>${capitalize(state)} after ${duration(ended_ms - created_ms)}: </b>
    ${summary(batch)}.${kind === "repair" && left > 0 && ` ${plural(left, "window")} left stale or missing.`}
  </section>`;
}

function Jobs({ batch: { jobs, hidden, ended_ms } }) {
  const progress = (job) => html`<${Progress} of=${job}>${counts(job, ended_ms ? "not rebuilt" : "pending")}<//>`;
  return html`<${Card} title="Jobs">
    <${Table} label="Jobs" columns=${[JOB, WINDOWS, { name: "Progress", cell: progress }, ...COSTS]} items=${jobs} />
    <${HiddenWindows} count=${hidden} />
  <//>`;
}

function Dates({ batch: { dates } }) {
  const others = dates.filter(({ state }) => state !== "succeeded");
  const truncated = others.length > DATES_SHOWN && html`<span class="dim">The first ${DATES_SHOWN}</span>`;
  return html`<${Card} title="Unfinished, failed and skipped dates" tools=${truncated}>
    <${Table} label="Dates" columns=${DATE_COLUMNS} items=${others.slice(0, DATES_SHOWN)} empty="All dates succeeded." />
  <//>`;
}
