// List filters, which store their values in the URL.

import { api } from "../api.js";
import { useLive } from "../live/hooks.js";
import { navigate, withQuery } from "../router.js";
import { html, useEffect, useState } from "../ui.js";

/** Returns the first page of the tenants, live. A cluster can have too many to poll them all. */
export const useFirstTenants = () => useLive(api(["tenants"], { page_size: 200 }));

/** Sets the query parameter `name` to a tenant, from a menu or, if there are too many, a text field. */
export function TenantPicker({ label, name, value, placeholder }) {
  const { data } = useFirstTenants();
  const [typed, setTyped] = useState(value);
  useEffect(() => setTyped(value), [value]);
  const onChange = (event) => navigate(withQuery({ [name]: event.target.value.trim() }));

  if (data?.next_page_token) {
    return html`<input type="text" aria-label=${label} placeholder=${placeholder} value=${typed}
      onInput=${(event) => setTyped(event.target.value)} onChange=${onChange} />`;
  }
  return html`<select aria-label=${label} value=${value} onChange=${onChange}>
    ${placeholder && html`<option value="">${placeholder}</option>`}
    ${data?.items.map((tenant) => html`<option value=${tenant.name}>${tenant.name}</option>`)}
  </select>`;
}

export function TenantFilter({ value = "" }) {
  const tenants = useFirstTenants().data?.items ?? [];
  if (tenants.length < 2 && !value) return null;
  return html`<${TenantPicker} label="Tenant" name="tenant" value=${value} placeholder="All tenants" />`;
}

export const TextFilter = ({ label, value = "" }) => html`<input type="search" aria-label=${label} placeholder=${label}
  value=${value} onInput=${(event) => navigate(withQuery({ q: event.target.value }), { replace: true })} />`;
