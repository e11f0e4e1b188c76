import { Dialog } from "../parts/action.js";
import { Card, Heading } from "../parts/basics.js";
import { TenantFilter } from "../parts/filters.js";
import { PagedTable } from "../parts/table.js";
import { html, useState } from "../ui.js";
import { instant, sentence } from "../words.js";

export function Audit({ query: { tenant } }) {
  const [shown, show] = useState();
  const difference = (deed) =>
    deed.difference.length > 0 &&
    html`<button class="link" onClick=${() => show(deed)}>${deed.difference.join("; ")}</button>`;
  const columns = [
    { name: "When", width: "12rem", cell: (deed) => instant(deed.at_ms) },
    { name: "Who", width: "12%", cell: (deed) => deed.by },
    { name: "From", width: "9rem", cell: (deed) => deed.from },
    { name: "Did", width: "12%", cell: (deed) => deed.action },
    { name: "To", cell: (deed) => [deed.tenant, deed.object].filter(Boolean).join("/") },
    { name: "Difference", cell: difference },
  ];
  return html`
    <${Heading} title="Audit"><${TenantFilter} value=${tenant} /><//>
    <${Card}>
      <${PagedTable} label="Deeds" columns=${columns} parts=${["audit"]} query=${{ tenant }}
        empty="Nobody has changed anything yet." />
    <//>
    ${
      shown &&
      html`<${Dialog} title="${sentence(shown.action)} ${shown.object}" onClose=${() => show(null)}>
        <pre>${shown.difference.join("\n")}</pre>
      <//>`
    }`;
}
