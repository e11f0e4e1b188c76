// The nodes page: a box per node, with a block per task in the color of its tenant.

import { api, request } from "../api.js";
import { Action, Field } from "../components/action.js";
import {
  Card,
  Empty,
  Heading,
  Loaded,
  Message,
  Properties,
  State,
  Time,
  Usage,
  percent,
} from "../components/basics.js";
import { TextFilter } from "../components/filters.js";
import { JobName } from "../components/runs.js";
import { Table } from "../components/table.js";
import { PeriodFilter, UsageHistory } from "../components/usage-charts.js";
import { amount, bytes, nodeState, plural, taskName, timestamp } from "../format.js";
import { useAll, useLive } from "../live/hooks.js";
import { runLink, withQuery } from "../router.js";
import { html, useEffect } from "../ui.js";

/** Above this many nodes, the boxes use the compact layout. */
const LARGE_BOXES_MAX = 24;
const COLORS = 8;

const nameOf = (task) => taskName({ ...task, name: task.task });

const TASK_COLUMNS = [
  {
    name: "Job",
    cell: ({ tenant, job, run, task, index }) =>
      html`<${JobName} tenant=${tenant} job=${job} href=${runLink(run, { task, index })} />`,
  },
  { name: "Task", cell: nameOf },
  { name: "CPU request", cell: (task) => amount("cpu", task.cpu_milli) },
  { name: "Memory usage", cell: ({ usage }) => (usage ? bytes(usage.memory_bytes) : "–") },
  { name: "Started", cell: (task) => html`<${Time} ms=${task.started_ms} />` },
];

const executorLabel = ({ kind, ready, detail }) => (ready ? kind : `${kind} (${detail})`);
const attributes = (node) => Object.entries(node.attributes).map((pair) => pair.join("="));

export function Nodes({ query }) {
  const nodes = useAll(["nodes"]);
  const tenants = (useAll(["tenants"]).data ?? []).map(({ name }) => name);
  const { items: tasks = [], truncated } = useLive(api(["usage"], { unmeasured: true })).data ?? {};
  const byNode = Map.groupBy(tasks, (task) => task.node);
  const color = (tenant) => `color-${tenants.indexOf(tenant) % COLORS}`;
  const selected = nodes.data?.find((node) => node.name === query.node);
  const grid = (all) => {
    const shown = all.filter((node) =>
      [node.name, nodeState(node), ...attributes(node)].some((text) => text.includes(query.q ?? "")),
    );
    const empty = all.length ? "No matching nodes." : "No nodes yet. Run `berth operator join-token agent` to add one.";
    if (!shown.length) return html`<${Card}><${Empty} text=${empty} /><//>`;
    return html`
      <p class="legend">
        <span class="dim">${plural(shown.length, "node")}. Each block is a task, sized by its CPU request.
          ${truncated && " Some tasks are not shown."}</span>
        ${[...new Set(tasks.map((task) => task.tenant))]
          .sort()
          .map((name) => html`<span><i class=${color(name)} />${name}</span>`)}
      </p>
      <div class="nodes ${shown.length > LARGE_BOXES_MAX ? "small" : ""}">
        ${shown.map(
          (node) =>
            html`<${NodeCard} key=${node.name} node=${node} tasks=${byNode.get(node.name)} color=${color}
              selected=${node === selected} />`,
        )}
      </div>`;
  };
  return html`
    <${Heading} title="Nodes"><${TextFilter} label="Filter nodes" value=${query.q} /><//>
    ${selected && html`<${Details} key=${selected.name} node=${selected} period=${query.period} />`}
    <${Loaded} from=${nodes}>${grid}<//>`;
}

const NodeCard = ({ node, tasks = [], color, selected }) => html`<a class="card node" aria-current=${selected}
  href=${withQuery({ node: selected ? "" : node.name })}>
  <span class="line"><b title=${node.name}>${node.name}</b><${State} of=${nodeState(node)} /></span>
  <span class="blocks" role="img" aria-label=${plural(node.attempts, "task")}>
    ${tasks.map(
      (task) => html`<span class=${color(task.tenant)} style=${{ width: percent(task.cpu_milli, node.capacity.cpu) }}
      title="${task.tenant}/${task.job}: ${nameOf(task)}" />`,
    )}
  </span>
  <span class="usages">
    <small>CPU requested</small><small>Memory requested</small>
    ${["cpu", "memory"].map(
      (resource) => html`<${Usage} resource=${resource} used=${node.used} limit=${node.capacity} />`,
    )}
  </span>
</a>`;

/** @param {Props<{ node: Schemas["NodeView"] }>} props */
function Details({ node, period }) {
  const usage = useLive(api(["usage"], { node: node.name }));
  const empty = node.attempts ? `The node has ${plural(node.attempts, "task")}, not shown here.` : "No running tasks.";
  const table = ({ items }) =>
    html`<${Table} label="Tasks on this node" columns=${TASK_COLUMNS} items=${items} empty=${empty} />`;
  useEffect(() => void scrollTo(0, 0), []);
  const { drain } = node;
  const properties = {
    State: html`<${State} of=${nodeState(node)} />`,
    "Lost since": node.lost_ms && timestamp(node.lost_ms),
    "If the host is permanently down": node.lost_ms && html`<code>berth node remove --dead ${node.name}</code>`,
    Unhealthy: node.unhealthy?.text,
    Drain: drain && `by ${drain.by}, ${plural(node.attempts, "task")} left`,
    "Drain deadline": drain?.deadline_ms && timestamp(drain.deadline_ms),
    Executors: html`<${Message} text=${node.executors.map(executorLabel).join(", ")} />`,
    Attributes: attributes(node).map((text) => html`<code>${text}</code>${" "}`),
  };
  return html`<${Card} title=${node.name} tools=${html`<${PeriodFilter} value=${period} /><${Drain} node=${node} /><a
    href=${withQuery({ node: "" })}>Hide</a>`}>
    <${Properties} of=${properties} />
    <${UsageHistory} parts=${["nodes", node.name]} period=${period} limitLabel="Capacity" />
    <${Loaded} from=${usage}>${table}<//>
  <//>`;
}

/** @param {Props<{ node: Schemas["NodeView"] }>} props */
function Drain({ node }) {
  const post = (action, body) => request("POST", api(["nodes", node.name, action]), body);
  if (node.drain)
    return html`<${Action} key="undrain" label="Undrain" requiredRole="operator" perform=${() => post("undrain")} />`;
  return html`<${Action} label="Drain" requiredRole="operator" title="Drain ${node.name}"
    perform=${({ after }) => post("drain", { stop_after_ms: after || null })}>
    <p>The node will not accept new tasks. It is running ${plural(node.attempts, "task")}.</p>
    <${Field} label="Running tasks" name="after">
      <option value="">Let them finish</option>
      <option value="3600000">Stop them after an hour</option>
      <option value="600000">Stop them after 10 minutes</option>
      <option value="0">Stop them now</option>
    <//>
  <//>`;
}
