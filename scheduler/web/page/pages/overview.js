import { runLink } from "../address.js";
import { api, now, path } from "../api.js";
import { seesCluster, useCaller } from "../caller.js";
import { useAll, useLive } from "../live/hooks.js";
import { Card, Heading, Loaded, Problem, State, Time } from "../parts/basics.js";
import { JobName } from "../parts/runs.js";
import { QUEUE_COLUMNS, TENANT_COLUMN, resourceColumns } from "../parts/shares.js";
import { Table } from "../parts/table.js";
import { html } from "../ui.js";
import { nodeState, number } from "../words.js";

const ROWS_MAX = 6;
/** A notice that was given up is news for so long. */
const GIVEN_UP_COUNTS_MS = 24 * 3_600_000;

const sum = (items, count) => items?.reduce((total, item) => total + (count(item) ?? 0), 0);
const busiestFirst = (items) => items.toSorted((one, other) => (other.used.cpu ?? 0) - (one.used.cpu ?? 0));

const items = (page) => page.items;
const newestFirst = (page) => page.items.toSorted((one, other) => other.failing.since_ms - one.failing.since_ms);
const failedRun = (job) => job.runs.find((run) => run.status === "failed");

function failure(job) {
  const href = runLink(failedRun(job)?.id ?? job.failing.first_run);
  return html`<${JobName} tenant=${job.tenant} job=${job.name} href=${href} />`;
}

const FAILURE_COLUMNS = [
  { name: "Job", cell: failure },
  { name: "Reason", cell: (job) => failedRun(job)?.reason.text ?? "–" },
  { name: "Runs", width: "4rem", cell: (job) => number(job.failing.runs) },
  { name: "First", width: "6rem", cell: (job) => html`<${Time} ms=${job.failing.since_ms} />` },
];
const FIRE_COLUMNS = [
  { name: "Job", cell: (job) => html`<${JobName} tenant=${job.tenant} job=${job.name} />` },
  { name: "Schedule", cell: (job) => job.schedule?.text },
  { name: "When", width: "7.5rem", cell: (job) => html`<${Time} ms=${job.next_fire_ms} />` },
];
const NODE_COLUMNS = [
  { name: "Node", width: "22%", cell: ({ name }) => html`<a href=${path(["nodes"], { node: name })}>${name}</a>` },
  { name: "State", width: "7.5rem", cell: (node) => html`<${State} of=${nodeState(node)} />` },
  ...resourceColumns("capacity"),
];

const Figure = ({
  label,
  value,
  more,
  of,
  href,
  alarming,
}) => html`<a class="card figure ${alarming ? "bad" : ""}" href=${href}>
  <span>${label}</span><b>${value === undefined ? "–" : number(value)}${more && "+"}${of > value && ` of ${number(of)}`}</b>
</a>`;

/** The first rows of a list, with a link to the rest. */
const Summary = ({ title, href, from, pick, ...table }) => html`<${Card} title=${title}
  tools=${html`<a href=${href} aria-label="Show all: ${title}">Show all</a>`}>
  <${Loaded} from=${from}>
    ${(data) => html`<${Table} label=${title} items=${pick(data).slice(0, ROWS_MAX)} ...${table} />`}
  <//>
<//>`;

export const Overview = () => (seesCluster(useCaller()) ? html`<${OfCluster} />` : html`<${Board} />`);

const OfCluster = () => html`<${Board} nodes=${useAll(["nodes"])} status=${useLive(api(["status"])).data} />`;

function Troubles() {
  const members = useLive(api(["members"])).data?.items ?? [];
  const notices = useLive(api(["notices"], { failed_only: true })).data?.items ?? [];
  const lost = members.filter((member) => member.reachable === false).map((member) => member.id);
  const recent = notices.filter((notice) => notice.job && now() - notice.at_ms < GIVEN_UP_COUNTS_MS);
  const note = (href, text, names) =>
    names.length > 0 && html`<p class="note bad"><a href=${href}>${text}: ${names.join(", ")}</a></p>`;
  return [
    note("/servers", "Servers that the leader cannot reach", lost),
    note("/notifications", "Channels with undelivered messages", [...new Set(recent.map(({ channel }) => channel))]),
  ];
}

function Board({ nodes, status }) {
  const failing = useLive(api(["jobs"], { failing_only: true, runs: 3 }));
  const firing = useLive(api(["jobs"], { firing_next: true, page_size: ROWS_MAX }));
  const tenants = useAll(["tenants"]);
  const queue = useLive(api(["queue"], { page_size: ROWS_MAX }));
  const failures = failing.data?.items.length;
  const capacity = (resource) => sum(nodes?.data, (node) => node.capacity[resource]);
  const scale = { cpu: capacity("cpu"), memory: capacity("memory") };
  return html`
    <${Heading} title="Overview" />
    ${status?.alarms.map((message) => html`<${Problem} error=${{ message }} />`)}
    ${nodes && html`<${Troubles} />`}
    <div class="figures">
      <${Figure} label="Failing jobs" value=${failures} more=${failing.data?.next_page_token} alarming=${failures}
        href="/jobs?only=failing" />
      <${Figure} label="Active runs" value=${sum(tenants.data, (tenant) => tenant.active_runs)}
        href="/runs?state=running" />
      ${
        nodes &&
        html`
          <${Figure} label="Tasks running" value=${status?.tasks_running} href="/nodes" />
          <${Figure} label="Tasks waiting" value=${status?.tasks_waiting} href="/tenants" />
          <${Figure} label="Nodes ready" value=${status?.nodes_ready} of=${nodes.data?.length} href="/nodes"
            alarming=${nodes.data?.some((node) => node.state === "lost")} />`
      }
    </div>
    <div class="columns">
      <${Summary} title="Failing jobs" href="/jobs?only=failing" from=${failing} pick=${newestFirst}
        columns=${FAILURE_COLUMNS} empty="No job is failing." />
      <${Summary} title="Next fires" href="/jobs" from=${firing} pick=${items} columns=${FIRE_COLUMNS}
        empty="No fire is planned." />
      <${Summary} title="Use by tenant" href="/tenants" from=${tenants} pick=${busiestFirst}
        columns=${[TENANT_COLUMN, ...resourceColumns("limit", scale)]} empty="There are no tenants yet." />
      ${
        nodes &&
        html`<${Summary} title="Use by node" href="/nodes" from=${nodes} pick=${busiestFirst} columns=${NODE_COLUMNS}
          empty="There are no nodes yet." />`
      }
    </div>
    <${Summary} title="Queue" href="/tenants" from=${queue} pick=${items} columns=${QUEUE_COLUMNS}
      empty="No task waits for a node." />`;
}
