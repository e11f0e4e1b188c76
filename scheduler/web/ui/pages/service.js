// A service: its update, its instances and their health, and its usage over time.

import { api, path } from "../api.js";
import { Card, Heading, Loaded, Message, Properties, State, Tabs, Time } from "../components/basics.js";
import { Images } from "../components/images.js";
import { About } from "../components/labels.js";
import { Table } from "../components/table.js";
import { PeriodFilter, UsageHistory } from "../components/usage-charts.js";
import { capitalize, duration } from "../format.js";
import { useFetch, useLive } from "../live/hooks.js";
import { runLink } from "../router.js";
import { html } from "../ui.js";
import { Versions } from "./job/versions.js";
import { Actions, Restart } from "./service/actions.js";
import { Failure, Update } from "./service/update.js";
import { ports, readiness } from "./services.js";

const TABS = { "": "Instances", history: "Earlier instances", spec: "Spec and versions" };

function explanation({ message, replaced, state, last_failure }) {
  if (message) return message;
  if (replaced) return state === "draining" ? `stopped by ${replaced}` : `awaiting replacement (${replaced})`;
  return last_failure ? `last failure: ${last_failure.reason}` : "–";
}

const wrapped = (text) => html`<div class="wrap"><${Message} text=${text} /></div>`;

const NAME = {
  name: "Instance",
  width: "14%",
  cell: ({ name, run, leader }) => html`<a href=${runLink(run)}>${name}</a>${leader && html` <small>leader</small>`}`,
};
const SINCE = { name: "Since", width: "6rem", cell: ({ since_ms }) => html`<${Time} ms=${since_ms} />` };
const FACTS = [
  {
    name: "Version",
    width: "7.5rem",
    cell: (one) => html`${one.version} <small>${one.outdated && "outdated"}</small>`,
  },
  { name: "Node", width: "11%", cell: ({ node }) => node ?? "–" },
  { name: "Restarts", width: "5.5rem", cell: ({ restarts }) => restarts },
];

const instanceColumns = (service) => [
  NAME,
  { name: "State", width: "7.5rem", cell: ({ state }) => html`<${State} of=${state} />` },
  SINCE,
  ...FACTS,
  { name: "Details", cell: (instance) => wrapped(explanation(instance)) },
  {
    name: "Actions",
    width: "8rem",
    cell: (one) => html`<${Restart} key=${one.run} service=${service} instance=${one} />`,
  },
];

const HISTORY_COLUMNS = [
  NAME,
  { ...SINCE, name: "Ended" },
  { name: "Lifetime", width: "7rem", cell: (instance) => duration(instance.since_ms - instance.created_ms) },
  ...FACTS,
  { name: "Stopped by", cell: ({ replaced }) => replaced },
  { name: "Last failure", cell: ({ last_failure }) => wrapped(last_failure?.reason ?? "–") },
];

const properties = (service) => ({
  Ready: readiness(service),
  Leader: service.leader && (service.leader.instance ?? "none"),
  "Leader changed": service.leader?.since_ms && html`<${Time} ms=${service.leader.since_ms} />`,
  Version: service.version,
  Updated: html`<${Time} ms=${service.update.started_ms} />`,
  Scaling: service.scaling,
  Ports: ports(service),
  "Health check": service.health_check,
});

export function Service({ parts, query }) {
  const live = useLive(api(parts));
  const service = live.data;
  if (!service) return html`<${Heading} title="Service" /><${Loaded} from=${live} />`;
  const { tenant, failure, update } = service;
  const breadcrumbs = html`<a href="/services">Services</a> / <a href=${path(["services"], { tenant })}>${tenant}</a>`;
  const Tab = { history: History, spec: Spec }[query.tab] ?? Instances;
  return html`
    <${Heading} title=${service.name} breadcrumbs=${breadcrumbs} state=${service.status}>
      <${Actions} service=${service} />
    <//>
    <${About} job=${service} section="services" />
    <${Properties} of=${properties(service)} />
    ${failure && failure.run !== update.failure?.run && html`<${Failure} title="Crash loop" service=${service} failure=${failure} />`}
    <${Update} service=${service} />
    ${service.warnings.map((text) => html`<p class="note wait"><${Message} text="${capitalize(text)}." /></p>`)}
    <${Tabs} name="tab" value=${query.tab} choices=${TABS} />
    <${Tab} service=${service} parts=${parts} query=${query} />`;
}

const Instances = ({ service, parts, query }) => html`
  <${Card}>
    <${Table} label="Instances" columns=${instanceColumns(service)} items=${service.instances}
      empty=${service.status === "stopped" ? "Run `berth service apply` to start the service again." : "No instances."} />
  <//>
  <${Images} images=${service.images} />
  <${Card} title="Usage" tools=${html`<${PeriodFilter} value=${query.period} />`}>
    <${UsageHistory} parts=${parts} period=${query.period} />
  <//>`;

const History = ({ service }) => html`<${Card}>
  <${Table} label="Earlier instances" columns=${HISTORY_COLUMNS} items=${service.history}
    empty="No instance has been replaced yet." />
<//>`;

/** @param {Props<{ service: Schemas["ServiceView"] }>} props */
function Spec({ service, query }) {
  const withSpec = useFetch(api(["jobs", service.tenant, service.name], { with_spec: true }), service.version);
  const runs = [...service.instances, ...service.history].map(({ run, version }) => ({ id: run, version }));
  return html`<${Card}><${Loaded} from=${withSpec}>
    ${(job) => html`<${Versions} job=${job} spec=${job.spec} runs=${runs} against=${query.against} />`}
  <//><//>`;
}
