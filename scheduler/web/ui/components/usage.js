// Table columns for resource usage and the queue.

import { path } from "../api.js";
import { number } from "../format.js";
import { runLink } from "../router.js";
import { html } from "../ui.js";
import { Message, Time, Usage } from "./basics.js";
import { JobName } from "./runs.js";

/** Returns columns for CPU and memory. `limit` names the field that contains their limits. */
export const resourceColumns = (limit, scale) =>
  Object.entries({ cpu: "CPU requested", memory: "Memory requested" }).map(([resource, name]) => ({
    name,
    cell: (item) => html`<${Usage} resource=${resource} used=${item.used} limit=${item[limit]} scale=${scale} />`,
  }));

export const TENANT_COLUMN = {
  name: "Tenant",
  cell: ({ name }) => html`<a href=${path(["jobs"], { tenant: name })}>${name}</a>`,
};

export const QUEUE_COLUMNS = [
  {
    name: "Job",
    width: "22%",
    cell: ({ tenant, job, run, task }) =>
      html`<${JobName} tenant=${tenant} job=${job} href=${runLink(run, { task })} />`,
  },
  { name: "Task", width: "12%", cell: (entry) => entry.task },
  { name: "Ready", width: "5.5rem", cell: (entry) => number(entry.ready) },
  { name: "Priority", width: "5.5rem", cell: (entry) => entry.priority },
  { name: "Run created", width: "7rem", cell: (entry) => html`<${Time} ms=${entry.created_ms} />` },
  {
    name: "Wait reason",
    cell: ({ wait }) => wait && html`<span title=${wait.text}><${Message} text=${wait.text} /></span>`,
  },
];
