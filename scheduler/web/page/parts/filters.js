// Filters of lists. They write into the address.

import { go, here } from "../address.js";
import { useAll } from "../live/hooks.js";
import { html } from "../ui.js";

export function TenantFilter({ value = "" }) {
  const { data: tenants = [] } = useAll(["tenants"]);
  if (tenants.length < 2 && !value) return null;
  return html`<select aria-label="Tenant" value=${value}
    onChange=${(event) => go(here({ tenant: event.target.value }))}>
    <option value="">All tenants</option>
    ${tenants.map(({ name }) => html`<option value=${name}>${name}</option>`)}
  </select>`;
}

export const TextFilter = ({ label, value = "" }) => html`<input type="search" aria-label=${label} placeholder=${label}
  value=${value} onInput=${(event) => go(here({ q: event.target.value }), { replace: true })} />`;
