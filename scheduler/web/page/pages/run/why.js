// The long answer of `berth why`: what rules out which nodes, who holds the room, and what was preempted.

import { runLink } from "../../address.js";
import { api } from "../../api.js";
import { useNow, useOnce } from "../../live/hooks.js";
import { Card, Facts, Message, Time } from "../../parts/basics.js";
import { Table } from "../../parts/table.js";
import { html } from "../../ui.js";
import { amount, amounts, counted, shortId } from "../../words.js";

/** An answer looks at every node, so it is read less often than the run. */
const READ_EVERY_MS = 5000;

const lines = (texts) => texts.length > 0 && texts.map((text) => html`<div><${Message} text=${text} /></div>`);
const owner = (tenant, run) =>
  tenant ? html`<a href=${runLink(run)}>${tenant}, ${shortId(run)}</a>` : "another tenant";

const PREEMPTIONS = [
  { name: "Task", cell: ({ task, index }) => (task ? `${task}[${index}]` : "a task") },
  { name: "Of", cell: ({ tenant, run }) => owner(tenant, run) },
  { name: "Node", cell: ({ node }) => node },
  { name: "For", cell: ({ for_tenant, for_run }) => owner(for_tenant, for_run) },
  { name: "Why", cell: ({ cause }) => cause },
  { name: "When", cell: ({ at_ms }) => html`<${Time} ms=${at_ms} />` },
];

function quota({ tenant, resource, used, guarantee, limit }) {
  const guaranteed = guarantee > 0 ? `, ${amount(resource, guarantee)} guaranteed` : "";
  const limited = limit === null ? "" : `, at most ${amount(resource, limit)}`;
  return `${tenant}: ${amount(resource, used)} ${resource}${guaranteed}${limited}`;
}

function Step({ step, why }) {
  const ruledOut = ({ text, nodes, count }) => `${text}: ${nodes.join(", ")}${count > nodes.length ? ", …" : ""}`;
  const facts = {
    Asks: `${counted(step.ready, "task")} with ${amounts(step.asks)}`,
    "Ahead of it": `${counted(step.tasks_ahead, "task")} of its tenant, ${counted(step.tenants_ahead, "other tenant")}`,
    Shares: lines(step.shares),
    Nodes: lines(step.ruled_out.map(ruledOut)),
    "Held by": lines(step.holders.map(({ tenant, used }) => `${tenant || "other tenants"}: ${amounts(used)}`)),
    "In use": lines(why.quota.map(quota)),
    Pools: step.pools && lines([step.pools]),
    "Would help": lines(step.advice),
  };
  return html`<${Card} title=${`Why ${step.task} has no node`}><div class="in-columns"><${Facts} of=${facts} /></div><//>`;
}

export function Why({ run }) {
  const waits = run.steps.some((step) => step.ready > 0);
  const period = Math.floor(useNow(waits) / READ_EVERY_MS);
  const { data: why } = useOnce(api(["runs", run.id, "why"]), waits ? period : run.state);
  if (!why) return null;
  return html`${waits && why.steps.filter((step) => step.ready > 0).map((step) => html`<${Step} step=${step} why=${why} />`)}
  ${
    why.preempted > 0 &&
    html`<${Card} title=${counted(why.preempted, "preemption")}>
      <${Table} label="Preemptions" columns=${PREEMPTIONS} items=${why.preemptions} />
    <//>`
  }`;
}
