// What tenants use, and what waits for its turn.

import { runLink } from "../address.js";
import { path } from "../api.js";
import { html } from "../ui.js";
import { number } from "../words.js";
import { Message, Time, Use } from "./basics.js";
import { JobName } from "./runs.js";

/** Columns for cores and memory. `limit` names the field that bounds them. */
export const resourceColumns = (limit, scale) =>
  Object.entries({ cpu: "Cores", memory: "Memory" }).map(([resource, name]) => ({
    name,
    cell: (item) => html`<${Use} resource=${resource} used=${item.used} limit=${item[limit]} scale=${scale} />`,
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
  { name: "Step", width: "12%", cell: (entry) => entry.task },
  { name: "Tasks", width: "5.5rem", cell: (entry) => number(entry.ready) },
  { name: "Priority", width: "5.5rem", cell: (entry) => entry.priority },
  { name: "Run began", width: "7rem", cell: (entry) => html`<${Time} ms=${entry.created_ms} />` },
  {
    name: "Why it waits",
    cell: ({ wait }) => wait && html`<span title=${wait.text}><${Message} text=${wait.text} /></span>`,
  },
];
