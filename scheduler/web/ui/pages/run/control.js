// The tasks of a run that use no node: approvals, with the buttons that decide them, and child runs.

import { api, request } from "../../api.js";
import { Action, Field } from "../../components/action.js";
import { Card, Elapsed, State, Time } from "../../components/basics.js";
import { JobName, RunId } from "../../components/runs.js";
import { Table } from "../../components/table.js";
import { taskName } from "../../format.js";
import { html } from "../../ui.js";

const BANNERS_MAX = 5;

const nameOf = ({ task, index, value }) => taskName({ name: task, index, value, array: index !== null });
const keyOf = ({ task, index }) => `${task}[${index}]`;
const clipped = (text) => html`<span title=${text}>${text || "–"}</span>`;

/** @param {Props<{ run: Schemas["RunView"] }>} props */
function Buttons({ run, approval }) {
  const { task, index, role, message } = approval;
  const decide = (verb, comment) =>
    request("POST", api(["runs", run.id, "tasks", task, verb]), { index: index ?? undefined, comment });
  const button = (label, kind) => html`<${Action} label=${label} kind=${kind} title="${label} ${nameOf(approval)}"
    requiredRole=${role} perform=${({ comment }) => decide(label.toLowerCase(), comment)}>
    <p>${message}</p>
    <${Field} label="Comment" name="comment" maxlength="1000" />
  <//>`;
  return html`<div class="tools">${button("Reject", "danger")}${button("Approve", "primary")}</div>`;
}

/**
 * One banner for each of the first few pending approvals.
 * @param {Props<{ run: Schemas["RunView"] }>} props
 */
export function PendingApprovals({ run }) {
  const pending = run.approvals.filter(({ status }) => status === "pending");
  return pending.slice(0, BANNERS_MAX).map(
    (approval) => html`<section key=${keyOf(approval)} class="note wait approval"
      aria-label="Approval of ${nameOf(approval)}">
      <div>
        <b>${nameOf(approval)} is waiting for approval</b>
        <p class="question">${approval.message}</p>
        <small>
          Requires the ${approval.role} role.
          ${approval.expires_ms && html` Times out <${Time} ms=${approval.expires_ms} />.`}
        </small>
      </div>
      <${Buttons} run=${run} approval=${approval} />
    </section>`,
  );
}

function approvalColumns(run) {
  const result = (approval) =>
    approval.status === "pending"
      ? html`<${Buttons} key=${keyOf(approval)} run=${run} approval=${approval} />`
      : html`<${State} of=${approval.status} />`;
  return [
    { name: "Task", cell: nameOf },
    { name: "Message", cell: ({ message }) => clipped(message) },
    { name: "Result", width: "14rem", cell: result },
    { name: "Decided by", cell: ({ by }) => by ?? "–" },
    { name: "Comment", cell: ({ comment }) => clipped(comment) },
    { name: "Time", width: "7rem", cell: ({ ended_ms }) => html`<${Time} ms=${ended_ms} />` },
  ];
}

const childColumns = ({ tenant }) => [
  { name: "Task", cell: nameOf },
  { name: "Job", cell: ({ job }) => html`<${JobName} tenant=${tenant} job=${job} />` },
  { name: "Run", cell: ({ run }) => html`<${RunId} id=${run} />` },
  { name: "State", cell: ({ status }) => html`<${State} of=${status} />` },
  { name: "Duration", cell: ({ started_ms, ended_ms }) => html`<${Elapsed} from=${started_ms} until=${ended_ms} />` },
];

const card = (title, columns, items) =>
  items.length > 0 && html`<${Card} title=${title}><${Table} label=${title} columns=${columns} items=${items} /><//>`;

/**
 * The approvals that have no banner, and the child runs. Pending approvals come first in the response.
 * @param {Props<{ run: Schemas["RunView"] }>} props
 */
export function ControlTasks({ run }) {
  const approvals = run.approvals.filter(({ status }, position) => status !== "pending" || position >= BANNERS_MAX);
  return html`${card("Approvals", approvalColumns(run), approvals)}
  ${card("Child runs", childColumns(run), run.child_runs)}`;
}
