import { Card, Heading, SegmentedControl, State, Time, percent } from "../components/basics.js";
import { TenantFilter, TextFilter } from "../components/filters.js";
import { Labels, SelectorFilter } from "../components/labels.js";
import { JobName } from "../components/runs.js";
import { PagedTable } from "../components/table.js";
import { serviceLink } from "../router.js";
import { html } from "../ui.js";

export const readiness = ({ ready, desired }) => html`<span class="usage">
  <span>${ready}<span class="dim"> of ${desired}</span></span>
  <span class="bar"><span class="good" style=${{ width: percent(ready, desired) }} /></span>
</span>`;

function describePort({ name, port, publish, publish_leader, publish_replicas }) {
  const published = [
    publish && `published on ${publish}`,
    publish_leader && `leader published on ${publish_leader}`,
    publish_replicas && `replicas published on ${publish_replicas}`,
  ].filter(Boolean);
  return published.length ? `${name} ${port} (${published.join(", ")})` : `${name} ${port}`;
}

export const ports = (service) => service.ports.map(describePort).join(", ");

const link = ({ tenant, name }) => html`<${JobName} tenant=${tenant} job=${name} href=${serviceLink(tenant, name)} />`;
const ownership = ({ owner, labels }) => html`<bdi>${owner}</bdi> <${Labels} of=${labels} section="services" />`;

const COLUMNS = [
  { name: "Service", cell: link },
  { name: "Status", width: "8rem", cell: ({ status }) => html`<${State} of=${status} />` },
  { name: "Ready", width: "9rem", cell: readiness },
  { name: "Version", width: "5.5rem", cell: ({ version }) => version },
  { name: "Updated", width: "7rem", cell: ({ update }) => html`<${Time} ms=${update.started_ms} />` },
  { name: "Ports", width: "16rem", cell: (service) => ports(service) || "–" },
  { name: "Owner and labels", cell: ownership },
];

const NO_SERVICES = "No services yet. Write a spec with `kind: Service`, and run `berth service apply FILE`.";

export const Services = ({ query: { tenant, q, only, selector } }) => html`
  <${Heading} title="Services">
    <${SegmentedControl} name="only" value=${only} choices=${{ "": "All", unhealthy: "Unhealthy" }} />
    <${TextFilter} label="Filter by name" value=${q} />
    <${SelectorFilter} value=${selector} />
    <${TenantFilter} value=${tenant} />
  <//>
  <${Card}>
    <${PagedTable} label="Services" columns=${COLUMNS} parts=${["services"]}
      empty=${q || only || selector ? "No matching services." : NO_SERVICES}
      query=${{ tenant, selector, name_contains: q?.toLowerCase(), unhealthy_only: only === "unhealthy" }} />
  <//>`;
