import { Card, Heading } from "../components/basics.js";
import { TenantFilter } from "../components/filters.js";
import { PagedTable } from "../components/table.js";
import { QUEUE_COLUMNS, TENANT_COLUMN, resourceColumns } from "../components/usage.js";
import { PeriodFilter, UsageHistory } from "../components/usage-charts.js";
import { amounts, number } from "../format.js";
import { useAll } from "../live/hooks.js";
import { navigate, withQuery } from "../router.js";
import { html } from "../ui.js";

const COLUMNS = [
  TENANT_COLUMN,
  { name: "Parent", width: "9rem", cell: (tenant) => tenant.parent },
  ...resourceColumns("limit"),
  { name: "Guarantee", cell: (tenant) => amounts(tenant.policy.guarantee) },
  { name: "Weight", width: "6.5rem", cell: (tenant) => number(tenant.weight) },
  { name: "Jobs", width: "6.5rem", cell: (tenant) => number(tenant.jobs) },
  { name: "Active runs", width: "6.5rem", cell: (tenant) => number(tenant.active_runs) },
];

function Usage({ chosen, period }) {
  const names = useAll(["tenants"]).data?.map(({ name }) => name) ?? [];
  const name = chosen ?? names[0];
  if (!name) return null;
  const tools = html`<${PeriodFilter} value=${period} />
    <select aria-label="Usage of" value=${name} onChange=${({ target }) => navigate(withQuery({ usage: target.value }))}>
      ${names.map((name) => html`<option>${name}</option>`)}
    </select>`;
  return html`<${Card} title="Usage of ${name}" tools=${tools}>
    <${UsageHistory} parts=${["tenants", name]} period=${period} />
  <//>`;
}

export const Tenants = ({ query: { tenant, usage, period } }) => html`
  <${Heading} title="Tenants" />
  <${Card}>
    <${PagedTable} label="Tenants" columns=${COLUMNS} parts=${["tenants"]}
      empty=${"No tenants yet. Add one with `berth tenant apply NAME`."} />
  <//>
  <${Usage} chosen=${usage ?? tenant} period=${period} />
  <${Card} title="Queue" tools=${html`<span class="dim">In placement order per tenant</span><${TenantFilter}
    value=${tenant} />`}>
    <${PagedTable} label="Queue" columns=${QUEUE_COLUMNS} parts=${["queue"]} query=${{ tenant }}
      empty="No queued tasks." />
  <//>`;
