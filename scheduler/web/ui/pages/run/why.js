// The equivalent of `berth why`: excluded nodes, tenants that use the needed capacity, and preemptions.

import { api } from "../../api.js";
import { Card, Message, Properties, Time } from "../../components/basics.js";
import { Table } from "../../components/table.js";
import { amount, amounts, plural, shortId } from "../../format.js";
import { useFetch, useNow } from "../../live/hooks.js";
import { runLink } from "../../router.js";
import { html } from "../../ui.js";

/** The request examines every node, so it is polled less often than the run. */
const POLL_INTERVAL_MS = 5000;

const lines = (texts) => texts.length > 0 && texts.map((text) => html`<div><${Message} text=${text} /></div>`);
const owner = (tenant, run) =>
  tenant ? html`<a href=${runLink(run)}>${tenant}, ${shortId(run)}</a>` : "another tenant";

const PREEMPTIONS = [
  { name: "Task", cell: ({ task, index }) => (task ? `${task}[${index}]` : "a task") },
  { name: "Run", cell: ({ tenant, run }) => owner(tenant, run) },
  { name: "Node", cell: ({ node }) => node },
  { name: "Preempted for", cell: ({ for_tenant, for_run }) => owner(for_tenant, for_run) },
  { name: "Reason", cell: ({ cause, guarantor }) => (guarantor ? `${cause} (guarantee of ${guarantor})` : cause) },
  { name: "Time", cell: ({ at_ms }) => html`<${Time} ms=${at_ms} />` },
];

function quota({ tenant, resource, used, guarantee, limit }) {
  const guaranteed = guarantee > 0 ? `, ${amount(resource, guarantee)} guaranteed` : "";
  const limited = limit === null ? "" : `, limit ${amount(resource, limit)}`;
  return `${tenant}: ${amount(resource, used)} ${resource}${guaranteed}${limited}`;
}

function Step({ step, why }) {
  const exclusion = ({ text, nodes, count }) => `${text}: ${nodes.join(", ")}${count > nodes.length ? ", …" : ""}`;
  const properties = {
    Requests: `${plural(step.ready, "task")} with ${amounts(step.requests)}`,
    "Ahead in the queue": `${plural(step.tasks_ahead, "task")} of the same tenant, ${plural(step.tenants_ahead, "other tenant")}`,
    Shares: lines(step.shares),
    "Excluded nodes": lines(step.excluded.map(exclusion)),
    "Allocated to": lines(step.holders.map(({ tenant, used }) => (tenant ? `${tenant}: ${amounts(used)}` : "others"))),
    "Quota usage": lines(why.quota.map(quota)),
    Pools: step.pools && lines([step.pools]),
    Suggestions: lines(step.advice),
  };
  return html`<${Card} title=${`Why ${step.task} is not placed`}>
    <div class="in-columns"><${Properties} of=${properties} /></div>
  <//>`;
}

/** @param {Props<{ run: Schemas["RunView"] }>} props */
export function Why({ run }) {
  const isWaiting = run.steps.some((step) => step.ready > 0);
  const period = Math.floor(useNow(isWaiting) / POLL_INTERVAL_MS);
  const { data: why } = useFetch(api(["runs", run.id, "why"]), isWaiting ? period : run.state);
  if (!why) return null;
  return html`${isWaiting && why.steps.filter((step) => step.ready > 0).map((step) => html`<${Step} step=${step} why=${why} />`)}
  ${
    why.preempted > 0 &&
    html`<${Card} title=${plural(why.preempted, "preemption")}>
      <${Table} label="Preemptions" columns=${PREEMPTIONS} items=${why.preemptions} />
      ${why.losses.map((loss) => html`<p>${loss}</p>`)}
    <//>`
  }`;
}
