import { Dialog } from "../components/action.js";
import { Card, Heading } from "../components/basics.js";
import { TenantFilter } from "../components/filters.js";
import { PagedTable } from "../components/table.js";
import { capitalize, timestamp } from "../format.js";
import { html, useState } from "../ui.js";

export function Audit({ query: { tenant } }) {
  const [selected, select] = useState(null);
  const diff = (event) =>
    event.diff.length > 0 &&
    html`<button class="link" onClick=${() => select(event)}>${event.diff.join("; ")}</button>`;
  const columns = [
    { name: "Time", width: "12rem", cell: (event) => timestamp(event.at_ms) },
    { name: "User", width: "12%", cell: (event) => event.by },
    { name: "Address", width: "9rem", cell: (event) => event.from },
    { name: "Action", width: "12%", cell: (event) => event.action },
    { name: "Target", cell: (event) => [event.tenant, event.object].filter(Boolean).join("/") },
    { name: "Changes", cell: diff },
  ];
  return html`
    <${Heading} title="Audit log"><${TenantFilter} value=${tenant} /><//>
    <${Card}>
      <${PagedTable} label="Audit events" columns=${columns} parts=${["audit"]} query=${{ tenant }}
        empty="No audit events yet." />
    <//>
    ${
      selected &&
      html`<${Dialog} title="${capitalize(selected.action)} ${selected.object}" onClose=${() => select(null)}>
        <pre>${selected.diff.join("\n")}</pre>
      <//>`
    }`;
}
