// Parts shared by the pages for connections, secrets and tokens.

import { api, request, requestAll } from "../api.js";
import { useAll } from "../live/hooks.js";
import { html } from "../ui.js";
import { Field } from "./action.js";
import { Card, Heading, Loaded, Time } from "./basics.js";
import { TenantFilter, TextFilter } from "./filters.js";
import { Table } from "./table.js";

/** A connection is a secret whose name has this prefix. */
export const CONNECTION_PREFIX = "connections/";
const ROWS_MAX = 500;

export const qualified = ({ tenant, name }) => (tenant ? `${tenant}/${name}` : name);

export const NAME_COLUMN = {
  name: "Name",
  width: "26%",
  cell: (item) => html`<span title=${qualified(item)}>
    <span class="dim">${item.tenant && `${item.tenant}/`}</span><b>${item.name}</b>
  </span>`,
};

export const CHANGED_COLUMN = {
  name: "Changed",
  cell: (secret) => html`<${Time} ms=${secret.changed_ms} /> <span class="dim">by ${secret.by}</span>`,
};

/** A page with a filterable list. `select` picks its items from the response, and the children are actions. */
export function ListPage({ title, list, select = (items) => items, query: { tenant, q = "" }, children, ...table }) {
  const content = (items) => {
    const shown = select(items).filter((item) => qualified(item).toLowerCase().includes(q.toLowerCase()));
    return html`<${Table} key=${tenant} ...${table} label=${title} items=${shown.slice(0, ROWS_MAX)}
        empty=${q ? "Nothing matches the filter." : table.empty} />
      ${shown.length > ROWS_MAX && html`<p class="footer dim">${shown.length - ROWS_MAX} more. Use the filter.</p>`}`;
  };
  return html`
    <${Heading} title=${title}>
      <${TextFilter} label="Filter by name" value=${q} /><${TenantFilter} value=${tenant} />${children}
    <//>
    <${Card}><${Loaded} from=${useAll([list], { tenant })}>${content}<//><//>`;
}

/** The tenant and name of a new object. The children are further choices of tenant. */
export function NameFields({ tenant, children }) {
  const { data: tenants, error } = useAll(["tenants"]);
  if (!tenants) return html`<${Loaded} from=${{ error }} />`;
  return html`<div class="columns">
    <${Field} label="Tenant" name="tenant" required=${!children}>
      ${tenants.map(({ name }) => html`<option defaultSelected=${name === tenant}>${name}</option>`)}
      ${children}
    <//>
    <${Field} label="Name" name="name" required autocomplete="off" />
  </div>`;
}

/** A line break at the end of a masked value would go unnoticed. */
function submitOnEnter(event) {
  if (event.key !== "Enter" || event.shiftKey) return;
  event.preventDefault();
  event.target.form.querySelector("button:not([type])").click();
}

/** A masked field. Unlike a password input, it keeps the line breaks of a pasted key. */
export const SecretField = (field) =>
  html`<${Field} as="textarea" class="masked" rows="2" required autocomplete="off" spellcheck=${false}
    onKeyDown=${submitOnEnter} ...${field} />`;

/** Setting a secret overwrites it, which a user who adds one does not expect. */
export async function checkIsNew(tenant, name) {
  const items = await requestAll(["secrets"], { tenant });
  if (items.some((secret) => secret.tenant === tenant && secret.name === name))
    throw new Error("this name is taken; update it in the list instead");
}

/** Returns the `bulk` property of a table of secrets whose names lack `prefix`. */
export const deleteSecrets = (noun, prefix = "") => ({
  noun,
  id: qualified,
  actions: [
    {
      label: "Delete",
      kind: "danger",
      form: html`<label><input type="checkbox" name="force" /> Force: delete even those that jobs use</label>`,
      perform: ({ tenant, name }, { force }) =>
        request("DELETE", api(["secrets", tenant, prefix + name], { force: Boolean(force) })),
    },
  ],
});
