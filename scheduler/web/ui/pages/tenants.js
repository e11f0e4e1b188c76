import { api, requestAll } from "../api.js";
import { Card, Empty, Heading, Loaded } from "../components/basics.js";
import { TenantFilter, TenantPicker, TextFilter, useFirstTenants } from "../components/filters.js";
import { PagedTable, ROW_PX, VirtualTable, useVirtualRows } from "../components/table.js";
import { QUEUE_COLUMNS, TENANT_COLUMN, resourceColumns } from "../components/usage.js";
import { PeriodFilter, UsageHistory } from "../components/usage-charts.js";
import { amounts, number } from "../format.js";
import { useFetch, useNow } from "../live/hooks.js";
import { html, useMemo } from "../ui.js";
import { treeRows } from "./tenants/tree.js";

/** Interval between reloads of a list that is too long to keep live. */
const RELOAD_MS = 30_000;

const COLUMNS = [
  {
    name: "Tenant",
    width: "22%",
    cell: (tenant) => html`<span style=${{ paddingLeft: `${tenant.depth}rem` }}>${TENANT_COLUMN.cell(tenant)}</span>`,
  },
  { name: "Parent", width: "9rem", cell: (tenant) => tenant.parent },
  ...resourceColumns("limit"),
  { name: "Guarantee", cell: (tenant) => amounts(tenant.policy.guarantee) },
  { name: "Weight", width: "6.5rem", cell: (tenant) => number(tenant.weight) },
  { name: "Jobs", width: "6.5rem", cell: (tenant) => number(tenant.jobs) },
  { name: "Active runs", width: "6.5rem", cell: (tenant) => number(tenant.active_runs) },
];

function TreeTable({ tenants, filter }) {
  const rows = useMemo(() => treeRows(tenants, filter), [tenants, filter]);
  const range = useVirtualRows(ROW_PX);
  if (!rows.length) return html`<${Empty} text="No tenant matches the filter." />`;
  return html`<${VirtualTable} label="Tenants" columns=${COLUMNS} items=${rows} range=${range} />`;
}

function Tree({ filter }) {
  const first = useFirstTenants();
  const isLong = Boolean(first.data?.next_page_token);
  const version = Math.floor(useNow(isLong) / RELOAD_MS);
  const all = useFetch(isLong && api(["tenants"]), version, async () => ({
    ...first.data,
    items: await requestAll(["tenants"]),
  }));

  // The key resets the scroll position when the filter changes.
  return html`<${Loaded} from=${isLong ? all : first}>
    ${({ items }) => html`<${TreeTable} key=${filter} tenants=${items} filter=${filter} />`}
  <//>`;
}

function Usage({ chosen, period }) {
  const { data } = useFirstTenants();
  const name = chosen ?? data?.items[0]?.name;
  if (!name) return null;
  const tools = html`<${PeriodFilter} value=${period} />
    <${TenantPicker} label="Usage of" name="usage" value=${name} />`;
  return html`<${Card} title="Usage of ${name}" tools=${tools}>
    <${UsageHistory} parts=${["tenants", name]} period=${period} />
  <//>`;
}

export const Tenants = ({ query: { q, tenant, usage, period } }) => html`
  <${Heading} title="Tenants"><${TextFilter} label="Filter tenants" value=${q} /><//>
  <${Card}>
    <${Tree} filter=${q} />
  <//>
  <${Usage} chosen=${usage ?? tenant} period=${period} />
  <${Card} title="Queue" tools=${html`<span class="dim">In placement order per tenant</span><${TenantFilter}
    value=${tenant} />`}>
    <${PagedTable} label="Queue" columns=${QUEUE_COLUMNS} parts=${["queue"]} query=${{ tenant }}
      empty="No queued tasks." />
  <//>`;
