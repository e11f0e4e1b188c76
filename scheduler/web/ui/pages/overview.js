import { api, now, path } from "../api.js";
import { canViewCluster, useCaller } from "../caller.js";
import { Card, ErrorMessage, Heading, Loaded, State, Time } from "../components/basics.js";
import { JobName } from "../components/runs.js";
import { Table } from "../components/table.js";
import { QUEUE_COLUMNS, TENANT_COLUMN, resourceColumns } from "../components/usage.js";
import { nodeState, number } from "../format.js";
import { useAll, useLive } from "../live/hooks.js";
import { runLink, serviceLink } from "../router.js";
import { html } from "../ui.js";

const ROWS_MAX = 6;
/** How long an abandoned notification stays on the overview. */
const ABANDONED_VISIBLE_MS = 24 * 3_600_000;

const sum = (items, count) => items?.reduce((total, item) => total + (count(item) ?? 0), 0);
const busiestFirst = (items) => items.toSorted((a, b) => (b.used.cpu ?? 0) - (a.used.cpu ?? 0));

const items = (page) => page.items;
const newestFirst = (page) => page.items.toSorted((a, b) => b.failing.since_ms - a.failing.since_ms);
const failedRun = (job) => job.runs.find((run) => run.status === "failed");

function failure(job) {
  const href = runLink(failedRun(job)?.id ?? job.failing.first_run);
  return html`<${JobName} tenant=${job.tenant} job=${job.name} href=${href} />`;
}

function reason(job) {
  const text = failedRun(job)?.failure ?? failedRun(job)?.reason.text;
  return html`<span title=${text}>${text ?? "–"}</span>`;
}

const FAILURE_COLUMNS = [
  { name: "Job", cell: failure },
  { name: "Reason", cell: reason },
  { name: "Runs", width: "4rem", cell: (job) => number(job.failing.runs) },
  { name: "Since", width: "6rem", cell: (job) => html`<${Time} ms=${job.failing.since_ms} />` },
];
const UPCOMING_COLUMNS = [
  { name: "Job", cell: (job) => html`<${JobName} tenant=${job.tenant} job=${job.name} />` },
  { name: "Schedule", cell: (job) => job.schedule_text },
  { name: "Next run", width: "7.5rem", cell: (job) => html`<${Time} ms=${job.next_fire_ms} />` },
];
const NODE_COLUMNS = [
  { name: "Node", width: "22%", cell: ({ name }) => html`<a href=${path(["nodes"], { node: name })}>${name}</a>` },
  { name: "State", width: "7.5rem", cell: (node) => html`<${State} of=${nodeState(node)} />` },
  ...resourceColumns("capacity"),
];

const Stat = ({
  label,
  value,
  more,
  of,
  href,
  isAlert,
}) => html`<a class="card stat ${isAlert ? "bad" : ""}" href=${href}>
  <span>${label}</span><b>${value === undefined ? "–" : number(value)}${more && "+"}${of > value && ` of ${number(of)}`}</b>
</a>`;

/** The first rows of a list, with a link to the full list. */
const Summary = ({ title, href, from, pick, ...table }) => html`<${Card} title=${title}
  tools=${html`<a href=${href} aria-label="Show all: ${title}">Show all</a>`}>
  <${Loaded} from=${from}>
    ${(data) => html`<${Table} label=${title} items=${pick(data).slice(0, ROWS_MAX)} ...${table} />`}
  <//>
<//>`;

export const Overview = () => (canViewCluster(useCaller()) ? html`<${ClusterDashboard} />` : html`<${Dashboard} />`);

const ClusterDashboard = () =>
  html`<${Dashboard} nodes=${useAll(["nodes"])} status=${useLive(api(["status"])).data} />`;

function Warnings() {
  const members = useLive(api(["members"])).data?.items ?? [];
  const notifications = useLive(api(["notifications"], { failed_only: true })).data?.items ?? [];
  const unreachable = members.filter((member) => member.reachable === false).map((member) => member.id);
  const recent = notifications.filter(
    (notification) => notification.job && now() - notification.at_ms < ABANDONED_VISIBLE_MS,
  );
  const note = (href, text, names) =>
    names.length > 0 && html`<p class="note bad"><a href=${href}>${text}: ${names.join(", ")}</a></p>`;
  return [
    note("/servers", "Servers unreachable from the leader", unreachable),
    note("/notifications", "Channels with undelivered notifications", [
      ...new Set(recent.map(({ channel }) => channel)),
    ]),
  ];
}

function UnhealthyServices() {
  const page = useLive(api(["services"], { unhealthy_only: true, page_size: ROWS_MAX })).data;
  if (!page?.items.length) return null;
  const link = ({ tenant, name, status }, index) =>
    html`${index > 0 && ", "}<a href=${serviceLink(tenant, name)}>${tenant}/${name} (${status})</a>`;
  return html`<div class="note bad">
    <b>Unhealthy services: </b>${page.items.map(link)}
    ${page.next_page_token && html`, <a href="/services?only=unhealthy">and more</a>`}
  </div>`;
}

function StuckJobs() {
  const page = useLive(api(["jobs"], { unhealthy_only: true, page_size: ROWS_MAX })).data;
  if (!page?.items.length) return null;
  const link = ({ tenant, name, health }, index) =>
    html`${index > 0 && ", "}<a href=${path(["jobs", tenant, name])}>${tenant}/${name} (${health.status})</a>`;
  return html`<div class="note bad">
    <b>Stuck jobs: </b>${page.items.map(link)}
    ${page.next_page_token && html`, <a href="/jobs?only=stuck">and more</a>`}
  </div>`;
}

function Dashboard({ nodes, status }) {
  const failing = useLive(api(["jobs"], { failing_only: true, runs: 3 }));
  const upcoming = useLive(api(["jobs"], { firing_next: true, page_size: ROWS_MAX }));
  const tenants = useAll(["tenants"]);
  const queue = useLive(api(["queue"], { page_size: ROWS_MAX }));
  const failures = failing.data?.items.length;
  const capacity = (resource) => sum(nodes?.data, (node) => node.capacity[resource]);
  const scale = { cpu: capacity("cpu"), memory: capacity("memory") };
  return html`
    <${Heading} title="Overview" />
    ${status?.alarms.map((message) => html`<${ErrorMessage} error=${{ message }} />`)}
    ${nodes && html`<${Warnings} />`}
    <${UnhealthyServices} />
    <${StuckJobs} />
    <div class="stats">
      <${Stat} label="Failing jobs" value=${failures} more=${failing.data?.next_page_token} isAlert=${failures}
        href="/jobs?only=failing" />
      <${Stat} label="Active runs" value=${sum(tenants.data, (tenant) => tenant.active_runs)}
        href="/runs?state=running" />
      ${
        nodes &&
        html`
          <${Stat} label="Tasks running" value=${status?.tasks_running} href="/nodes" />
          <${Stat} label="Tasks waiting" value=${status?.tasks_waiting} href="/tenants" />
          <${Stat} label="Nodes ready" value=${status?.nodes_ready} of=${nodes.data?.length} href="/nodes"
            isAlert=${nodes.data?.some((node) => node.state === "lost")} />`
      }
    </div>
    <div class="columns">
      <${Summary} title="Failing jobs" href="/jobs?only=failing" from=${failing} pick=${newestFirst}
        columns=${FAILURE_COLUMNS} empty="No failing jobs." />
      <${Summary} title="Upcoming runs" href="/jobs" from=${upcoming} pick=${items} columns=${UPCOMING_COLUMNS}
        empty="No upcoming runs." />
      <${Summary} title="Usage by tenant" href="/tenants" from=${tenants} pick=${busiestFirst}
        columns=${[TENANT_COLUMN, ...resourceColumns("limit", scale)]} empty="No tenants yet." />
      ${
        nodes &&
        html`<${Summary} title="Usage by node" href="/nodes" from=${nodes} pick=${busiestFirst} columns=${NODE_COLUMNS}
          empty="No nodes yet." />`
      }
    </div>
    <${Summary} title="Queue" href="/tenants" from=${queue} pick=${items} columns=${QUEUE_COLUMNS}
      empty="No queued tasks." />`;
}
