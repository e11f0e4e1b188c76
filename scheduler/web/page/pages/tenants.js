import { Card, Heading } from "../parts/basics.js";
import { TenantFilter } from "../parts/filters.js";
import { QUEUE_COLUMNS, TENANT_COLUMN, resourceColumns } from "../parts/shares.js";
import { PagedTable } from "../parts/table.js";
import { html } from "../ui.js";
import { amounts, number } from "../words.js";

const COLUMNS = [
  TENANT_COLUMN,
  { name: "Parent", width: "9rem", cell: (tenant) => tenant.parent },
  ...resourceColumns("limit"),
  { name: "Guarantee", cell: (tenant) => amounts(tenant.terms.guarantee) },
  { name: "Weight", width: "6.5rem", cell: (tenant) => number(tenant.weight_milli / 1000) },
  { name: "Jobs", width: "6.5rem", cell: (tenant) => number(tenant.jobs) },
  { name: "Active runs", width: "6.5rem", cell: (tenant) => number(tenant.active_runs) },
];

export const Tenants = ({ query: { tenant } }) => html`
  <${Heading} title="Tenants" />
  <${Card}>
    <${PagedTable} label="Tenants" columns=${COLUMNS} parts=${["tenants"]}
      empty=${"There are no tenants yet. `berth tenant apply NAME` adds one."} />
  <//>
  <${Card} title="Queue" tools=${html`<span class="dim">In the order of each tenant</span><${TenantFilter}
    value=${tenant} />`}>
    <${PagedTable} label="Queue" columns=${QUEUE_COLUMNS} parts=${["queue"]} query=${{ tenant }}
      empty="No task waits for a node." />
  <//>`;
