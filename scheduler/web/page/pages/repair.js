import { traceLink } from "../address.js";
import { api, request } from "../api.js";
import { useLive } from "../live/hooks.js";
import { Action } from "../parts/action.js";
import { Card, Facts, Heading, Lasted, Loaded } from "../parts/basics.js";
import { Hidden } from "../parts/lineage.js";
import { Table } from "../parts/table.js";
import { html } from "../ui.js";
import { counted, instant, number, span } from "../words.js";
import { COSTS, JOB, Notes, Progress, WINDOWS, counts } from "./repair/jobs.js";

export function Repair({ parts }) {
  const live = useLive(api(parts));
  const repair = live.data;
  if (!repair) return html`<${Heading} title="Repair" /><${Loaded} from=${live} />`;
  const { id, tenant, job, window, state, ended_ms } = repair;
  const above = html`<a href="/lineage">Lineage</a> / <a href="/repairs">Repairs</a> / ${id}`;
  const progress = (part) => html`<${Progress} of=${part}>${counts(part, ended_ms ? "not made" : "to make")}<//>`;
  return html`
    <${Heading} title="Repair of ${tenant}/${job} ${window}" above=${above} state=${state}>
      <a class="button" href=${traceLink(`${tenant}/${job} ${window}`)}>Show lineage</a>
      ${!ended_ms && html`<${Actions} repair=${repair} />`}
    <//>
    <${Facts} of=${facts(repair)} />
    ${ended_ms && html`<${Report} repair=${repair} />`}
    <${Notes} jobs=${repair.jobs} />
    <${Card} title="Jobs">
      <${Table} label="Jobs" columns=${[JOB, WINDOWS, { name: "Progress", cell: progress }, ...COSTS]} items=${repair.jobs} />
      <${Hidden} count=${repair.hidden} />
    <//>`;
}

const facts = (repair) => ({
  Began: instant(repair.created_ms),
  By: html`<bdi>${repair.by}</bdi>`,
  Took: html`<${Lasted} from=${repair.created_ms} until=${repair.ended_ms} />`,
  "Windows made": html`<${Progress} of=${repair}>${number(repair.rebuilt)} of ${number(repair.windows)}<//>`,
  "Runs at a time": repair.max_parallel,
  "The rest takes": repair.takes_ms > 0 && `about ${span(repair.takes_ms)}, if there is room`,
});

function Actions({ repair: { id, state } }) {
  const steer = (action) => () => request("POST", api(["repairs", id, action]));
  const resume = { paused: "Resume", failed: "Retry what failed" }[state];
  return html`
    ${
      resume
        ? html`<${Action} key="resume" label=${resume} kind="primary" perform=${steer("resume")} />`
        : html`<${Action} key="pause" label="Pause" perform=${steer("pause")} />`
    }
    <${Action} label="Cancel repair" kind="danger" title="Cancel this repair" perform=${steer("cancel")}>
      <p>It starts no more runs, and its active runs are cancelled. Windows that it has not made stay stale.</p>
    <//>`;
}

function Report({ repair: { state, windows, rebuilt, jobs, created_ms, ended_ms } }) {
  const left = jobs.reduce((sum, job) => sum + job.left_stale, windows - rebuilt);
  return html`<section class="note ${left ? "wait" : "good"}" aria-label="Report">
    <b>${state === "cancelled" ? "Cancelled" : "Succeeded"} after ${span(ended_ms - created_ms)}: </b>
    ${number(rebuilt)} of ${counted(windows, "window")} made.${left > 0 && ` It has left ${counted(left, "window")} stale or missing.`}
  </section>`;
}
