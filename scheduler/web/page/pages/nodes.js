// What runs where: a box for each node, with a block for each task in the colour of its tenant.

import { here, runLink } from "../address.js";
import { api, request } from "../api.js";
import { useAll, useLive } from "../live/hooks.js";
import { Action, Field } from "../parts/action.js";
import { Card, Empty, Facts, Heading, Loaded, Message, State, Time, Use, percent } from "../parts/basics.js";
import { TextFilter } from "../parts/filters.js";
import { JobName } from "../parts/runs.js";
import { Table } from "../parts/table.js";
import { html, useEffect } from "../ui.js";
import { amount, bytes, counted, instant, nodeState } from "../words.js";

/** With more nodes, the boxes are small. */
const LARGE_BOXES_MAX = 24;
const COLOURS = 8;

const TASK_COLUMNS = [
  {
    name: "Job",
    cell: ({ tenant, job, run, task, index }) =>
      html`<${JobName} tenant=${tenant} job=${job} href=${runLink(run, { task, index })} />`,
  },
  { name: "Task", cell: ({ task, index }) => `${task}[${index}]` },
  { name: "Cores", cell: (task) => amount("cpu", task.cpu_milli) },
  { name: "Memory in use", cell: ({ usage }) => (usage ? bytes(usage.memory_bytes) : "–") },
  { name: "Started", cell: (task) => html`<${Time} ms=${task.started_ms} />` },
];

const offer = ({ kind, ready, detail }) => (ready ? kind : `${kind} (${detail})`);
const attributes = (node) => Object.entries(node.attributes).map((pair) => pair.join("="));

export function Nodes({ query }) {
  const nodes = useAll(["nodes"]);
  const tenants = (useAll(["tenants"]).data ?? []).map(({ name }) => name);
  const { items: tasks = [], cut } = useLive(api(["usage"], { unmeasured: true })).data ?? {};
  const byNode = Map.groupBy(tasks, (task) => task.node);
  const colour = (tenant) => `colour-${tenants.indexOf(tenant) % COLOURS}`;
  const selected = nodes.data?.find((node) => node.name === query.node);
  const picture = (all) => {
    const shown = all.filter((node) =>
      [node.name, nodeState(node), ...attributes(node)].some((text) => text.includes(query.q ?? "")),
    );
    const empty = all.length
      ? "No node matches."
      : "There are no nodes yet. `berth operator join-token agent` says how to add one.";
    if (!shown.length) return html`<${Card}><${Empty} text=${empty} /><//>`;
    return html`
      <p class="legend">
        <span class="dim">${counted(shown.length, "node")}. A block is a task, as wide as its cores.
          ${cut && " Some tasks are not shown."}</span>
        ${[...new Set(tasks.map((task) => task.tenant))]
          .sort()
          .map((name) => html`<span><i class=${colour(name)} />${name}</span>`)}
      </p>
      <div class="nodes ${shown.length > LARGE_BOXES_MAX ? "small" : ""}">
        ${shown.map(
          (node) =>
            html`<${Box} key=${node.name} node=${node} tasks=${byNode.get(node.name)} colour=${colour}
              selected=${node === selected} />`,
        )}
      </div>`;
  };
  return html`
    <${Heading} title="Nodes"><${TextFilter} label="Filter nodes" value=${query.q} /><//>
    ${selected && html`<${Details} key=${selected.name} node=${selected} />`}
    <${Loaded} from=${nodes}>${picture}<//>`;
}

const Box = ({ node, tasks = [], colour, selected }) => html`<a class="card node" aria-current=${selected}
  href=${here({ node: selected ? "" : node.name })}>
  <span class="line"><b title=${node.name}>${node.name}</b><${State} of=${nodeState(node)} /></span>
  <span class="blocks" role="img" aria-label=${counted(node.attempts, "task")}>
    ${tasks.map(
      (task) => html`<span class=${colour(task.tenant)} style=${{ width: percent(task.cpu_milli, node.capacity.cpu) }}
      title="${task.tenant}/${task.job}: ${task.task}[${task.index}]" />`,
    )}
  </span>
  <span class="uses">
    <small>Cores</small><small>Memory</small>
    ${["cpu", "memory"].map(
      (resource) => html`<${Use} resource=${resource} used=${node.used} limit=${node.capacity} />`,
    )}
  </span>
</a>`;

function Details({ node }) {
  const usage = useLive(api(["usage"], { node: node.name }));
  const empty = node.attempts ? `The node has ${counted(node.attempts, "task")}, not shown here.` : "Nothing runs here.";
  const table = ({ items }) =>
    html`<${Table} label="Tasks of the node" columns=${TASK_COLUMNS} items=${items} empty=${empty} />`;
  useEffect(() => void scrollTo(0, 0), []);
  const { drain } = node;
  const facts = {
    State: html`<${State} of=${nodeState(node)} />`,
    "Lost since": node.lost_ms && instant(node.lost_ms),
    "If the machine is off for good": node.lost_ms && html`<code>berth node remove --dead ${node.name}</code>`,
    Trouble: node.trouble?.text,
    Drain: drain && `by ${drain.by}, ${counted(node.attempts, "task")} left`,
    "Tasks are stopped at": drain?.deadline_ms && instant(drain.deadline_ms),
    Executors: html`<${Message} text=${node.executors.map(offer).join(", ")} />`,
    Attributes: attributes(node).map((text) => html`<code>${text}</code>${" "}`),
  };
  return html`<${Card} title=${node.name} tools=${html`<${Drain} node=${node} /><a
    href=${here({ node: "" })}>Hide</a>`}>
    <${Facts} of=${facts} />
    <${Loaded} from=${usage}>${table}<//>
  <//>`;
}

function Drain({ node }) {
  const post = (verb, body) => request("POST", api(["nodes", node.name, verb]), body);
  if (node.drain)
    return html`<${Action} key="undrain" label="Take work again" needs="operator" perform=${() => post("undrain")} />`;
  return html`<${Action} label="Drain" needs="operator" title="Drain ${node.name}"
    perform=${({ after }) => post("drain", { stop_after_ms: after || null })}>
    <p>The node takes no new work. It has ${counted(node.attempts, "task")} now.</p>
    <${Field} label="Running tasks" name="after">
      <option value="">Let them end</option>
      <option value="3600000">Stop them after an hour</option>
      <option value="600000">Stop them after 10 minutes</option>
      <option value="0">Stop them now</option>
    <//>
  <//>`;
}
