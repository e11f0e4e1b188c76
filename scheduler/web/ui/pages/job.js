import { api, path } from "../api.js";
import { Card, Heading, Loaded, Message, Tabs, Time } from "../components/basics.js";
import { Calendar, useHistory } from "../components/calendar.js";
import { Graph } from "../components/graph.js";
import { About } from "../components/labels.js";
import { LineageLink } from "../components/lineage.js";
import { Failure, RUN_ACTIONS, RUN_COLUMNS, StateFilter } from "../components/runs.js";
import { Source } from "../components/source.js";
import { PagedTable, Table } from "../components/table.js";
import { capitalize, day, timestamp, tone } from "../format.js";
import { useFetch, useLive } from "../live/hooks.js";
import { navigate, serviceLink, withQuery } from "../router.js";
import { html, useEffect } from "../ui.js";
import { OpenBatches } from "./batch/jobs.js";
import { Backfill, Dismiss, Pause } from "./job/actions.js";
import { Events, hasEvents } from "./job/events.js";
import { History, useGrid } from "./job/history.js";
import { Start } from "./job/start.js";
import { InstanceOf, Instances } from "./job/template.js";
import { Versions } from "./job/versions.js";

const COLUMNS = RUN_COLUMNS.map((column) =>
  column.name === "Job"
    ? { ...column, name: "Version", cell: (run) => html`${run.version}<${Failure} run=${run} />` }
    : column,
);
const TABS = {
  "": "Grid",
  charts: "Charts",
  runs: "Runs",
  graph: "Graph",
  source: "Source",
  spec: "Spec and versions",
};
const TEMPLATE_TABS = { "": "Tenants and runs", graph: TABS.graph, source: TABS.source, spec: TABS.spec };
const UPCOMING_COLUMNS = [
  { name: "Local time", width: "60%", cell: timestamp },
  { name: "Relative", cell: (ms) => html`<${Time} ms=${ms} />` },
];

export function Job({ parts, query }) {
  const job = useLive(api(["jobs", parts[1], parts[2]], { runs: 1 }));
  const grid = useGrid(parts, query);
  // Links from runs, nodes and search results do not know the kind.
  const service = job.data?.kind === "service" && serviceLink(job.data.tenant, job.data.name);
  useEffect(() => void (service && navigate(service, { replace: true })), [service]);
  if (service) return null;
  if (!job.data) return html`<${Heading} title="Job" /><${Loaded} from=${job} />`;
  return html`<${Details} job=${job.data} grid=${grid} query=${query} />`;
}

/** @param {Props<{ job: Schemas["JobView"] }>} props */
function Details({ job, grid, query }) {
  const withSpec = useFetch(api(["jobs", job.tenant, job.name], { with_spec: true }), job.version);
  const history = useHistory(job);
  const { tenant, pause, schedule, health } = job;
  const state = pause ? "paused" : health?.status;
  const breadcrumbs = html`<a href="/jobs">Jobs</a> / <a href=${path(["jobs"], { tenant })}>${tenant}</a>`;
  const tab = query.tab ?? "";
  const isTriggered = schedule || /^after:/m.test(withSpec.data?.spec.yaml ?? "");
  const canPause = isTriggered || hasEvents(withSpec.data?.spec) || pause || !job.enabled;
  const hasRuns = !job.is_template;
  const renderSpec = ({ spec, version }) => {
    if (tab === "graph") return html`<${Graph} spec=${spec} selected=${query.task} query=${query} />`;
    if (tab === "source") return html`<${Source} spec=${spec} version=${version} query=${query} />`;
    return html`<${Versions} job=${job} spec=${spec} runs=${history.data?.items ?? []} against=${query.against} />`;
  };
  return html`
    <${Heading} title=${job.name} breadcrumbs=${breadcrumbs} state=${job.enabled ? state : "stopped"}>
      <${LineageLink} tenant=${tenant} job=${job.name} version=${job.version} />
      ${isTriggered && hasRuns && html`<${Backfill} job=${job} />`}
      ${health?.status === "stalled" && html`<${Dismiss} job=${job} />`}
      ${canPause && html`<${Pause} job=${job} />`}
      ${hasRuns && withSpec.data && html`<${Start} job=${withSpec.data} />`}
    <//>
    <${About} job=${job} />
    ${
      job.triggers_inactive &&
      html`<p class="note wait">
        <b>This job has never been applied. </b>
        Its triggers are inactive until you run <code>berth job apply</code>.
      </p>`
    }
    ${job.template_tenant && html`<${InstanceOf} job=${job} />`}
    ${
      pause &&
      html`<p class="note wait">
        <b>Paused by <bdi>${pause.by}</bdi>${pause.until_ms && ` until ${timestamp(pause.until_ms)}`}. </b>
        <bdi>${pause.note}</bdi>
      </p>`
    }
    ${health && html`<p class="note ${tone(health.status)}"><${Message} text=${capitalize(health.text)} /></p>`}
    <${OpenBatches} batches=${job.batches} />
    <${Tabs} name="tab" value=${tab} choices=${hasRuns ? TABS : TEMPLATE_TABS} />
    ${!hasRuns && !tab && html`<${Instances} job=${job} query=${query} />`}
    ${hasRuns && ["", "charts"].includes(tab) && html`<${History} live=${grid} query=${query} />`}
    ${hasRuns && ["", "runs"].includes(tab) && html`<${Schedule} job=${job} history=${history} day=${query.day} />`}
    ${hasRuns && !tab && !job.draft && hasEvents(withSpec.data?.spec) && html`<${Events} job=${job} />`}
    ${
      tab === "runs" &&
      html`<${Card} title="Runs" tools=${html`<${RunFilter} query=${query} />`}>
        <${JobRuns} key=${query.day} job=${job} history=${history} query=${query} />
      <//>`
    }
    ${["graph", "source", "spec"].includes(tab) && html`<${Card}><${Loaded} from=${withSpec}>${renderSpec}<//><//>`}`;
}

const Schedule = ({ job, history, day }) => html`<div class="columns wide-first">
  <${Card} title="Calendar"><${Calendar} history=${history} selected=${day} /><//>
  <${Card} title="Upcoming runs" tools=${html`<span class="dim">${job.schedule_text}</span>`}>
    <${Table} label="Upcoming runs" columns=${UPCOMING_COLUMNS} items=${job.next_ms}
      empty=${job.schedule ? "No upcoming runs." : "This job has no schedule."} />
  <//>
</div>`;

function RunFilter({ query }) {
  if (!query.day) return html`<${StateFilter} value=${query.state} />`;
  return html`<span>Runs for ${query.day}</span><a href=${withQuery({ day: "" })}>Show all days</a>`;
}

/** @param {Props<{ job: Schemas["JobView"] }>} props */
function JobRuns({ job, history, query }) {
  const table = { label: "Runs", columns: COLUMNS, bulk: RUN_ACTIONS, empty: "No matching runs." };
  if (!query.day)
    return html`<${PagedTable} ...${table} parts=${["runs"]}
      query=${{ tenant: job.tenant, job: job.name, statuses: query.state }} />`;
  const renderDay = ({ items }) =>
    html`<${Table} ...${table} items=${items.filter((run) => day(run.logical_date_ms) === query.day)} />`;
  return html`<${Loaded} from=${history}>${renderDay}<//>`;
}
