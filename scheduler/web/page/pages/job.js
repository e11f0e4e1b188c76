import { here } from "../address.js";
import { api, path } from "../api.js";
import { useLive, useOnce } from "../live/hooks.js";
import { Card, Choice, Heading, Loaded, Time } from "../parts/basics.js";
import { Calendar, useHistory } from "../parts/calendar.js";
import { Graph } from "../parts/graph.js";
import { LineageLink } from "../parts/lineage.js";
import { RUN_COLUMNS, StateFilter } from "../parts/runs.js";
import { PagedTable, Table } from "../parts/table.js";
import { html } from "../ui.js";
import { day, instant } from "../words.js";
import { Backfill, BackfillNote, Pause, Start } from "./job/actions.js";
import { Events, hasEvents } from "./job/events.js";
import { Versions } from "./job/versions.js";

const COLUMNS = RUN_COLUMNS.map((column) =>
  column.name === "Job" ? { name: "Version", cell: (run) => run.version } : column,
);
const FIRE_COLUMNS = [
  { name: "Your time", width: "60%", cell: instant },
  { name: "From now", cell: (ms) => html`<${Time} ms=${ms} />` },
];

export function Job({ parts, query }) {
  const job = useLive(api(parts, { runs: 1 }));
  if (!job.data) return html`<${Heading} title="Job" /><${Loaded} from=${job} />`;
  return html`<${Details} job=${job.data} parts=${parts} query=${query} />`;
}

function Details({ job, parts, query }) {
  const withSpec = useOnce(api(parts, { with_spec: true }), job.version);
  const history = useHistory(job);
  const { tenant, pause, schedule } = job;
  const above = html`<a href="/jobs">Jobs</a> / <a href=${path(["jobs"], { tenant })}>${tenant}</a>`;
  const tabs = html`<${Choice} name="tab" value=${query.tab}
    choices=${{ "": "Runs", graph: "Graph", spec: "Spec and versions" }} />`;
  const ofSpec = ({ spec }) =>
    query.tab === "graph"
      ? html`<${Graph} tasks=${spec.tasks} />`
      : html`<${Versions} job=${job} spec=${spec} runs=${history.data?.items ?? []} against=${query.against} />`;
  return html`
    <${Heading} title=${job.name} above=${above} state=${job.enabled ? pause && "paused" : "stopped"}>
      <${LineageLink} tenant=${tenant} job=${job.name} version=${job.version} />
      ${schedule && html`<${Backfill} job=${job} /><${Pause} job=${job} />`}
      ${withSpec.data && html`<${Start} job=${job} params=${withSpec.data.spec.params} />`}
    <//>
    ${
      pause &&
      html`<p class="note wait">
        <b>Paused by <bdi>${pause.by}</bdi>${pause.until_ms && ` until ${instant(pause.until_ms)}`}. </b>
        <bdi>${pause.note}</bdi>
      </p>`
    }
    ${job.backfills
      .filter((one) => !one.ended_ms)
      .map((one) => html`<${BackfillNote} key=${one.id} job=${job} backfill=${one} />`)}
    <div class="columns wide-first">
      <${Card} title="Calendar"><${Calendar} history=${history} selected=${query.day} /><//>
      <${Card} title="Next fires" tools=${html`<span class="dim">${job.starts}</span>`}>
        <${Table} label="Next fires" columns=${FIRE_COLUMNS} items=${job.next_ms}
          empty=${schedule ? "No fire is planned." : "This job has no schedule."} />
      <//>
    </div>
    ${hasEvents(withSpec.data?.spec) && html`<${Events} job=${job} />`}
    <${Card}>
      <div class="toolbar">${tabs}${!query.tab && html`<div class="tools"><${RunFilter} query=${query} /></div>`}</div>
      ${
        query.tab
          ? html`<${Loaded} from=${withSpec}>${ofSpec}<//>`
          : html`<${RunsOfJob} job=${job} history=${history} query=${query} />`
      }
    <//>`;
}

function RunFilter({ query }) {
  if (!query.day) return html`<${StateFilter} value=${query.state} />`;
  return html`<span>Runs for ${query.day}</span><a href=${here({ day: "" })}>Show all days</a>`;
}

function RunsOfJob({ job, history, query }) {
  const table = { label: "Runs", columns: COLUMNS, empty: "There is no such run." };
  if (!query.day)
    return html`<${PagedTable} ...${table} parts=${["runs"]}
      query=${{ tenant: job.tenant, job: job.name, statuses: query.state }} />`;
  const ofDay = ({ items }) =>
    html`<${Table} ...${table} items=${items.filter((run) => day(run.nominal_ms) === query.day)} />`;
  return html`<${Loaded} from=${history}>${ofDay}<//>`;
}
