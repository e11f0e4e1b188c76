// Lists variables with their owners, and creates, changes and deletes them.

import { api, request, requestAll } from "../api.js";
import { useCaller } from "../caller.js";
import { Action, Field } from "../components/action.js";
import { Card, Heading } from "../components/basics.js";
import { PagedTable } from "../components/table.js";
import { html } from "../ui.js";

const save = (values) =>
  request("PUT", api(["variables", values.tenant, values.name]), { value: values.value, shared: "shared" in values });

/** Setting a variable replaces an existing one, which a user who adds one does not expect. */
async function add(variable) {
  const { tenant, name } = variable;
  const items = await requestAll(["variables"], { tenant });
  if (items.some((other) => other.name === name && !other.inherited_from))
    throw new Error("this name is taken; update it in the list instead");
  await save(variable);
}

const Settings = ({ value = "", shared = false }) => html`
  <${Field} label="Value" name="value" as="textarea" rows="3" spellcheck=${false} defaultValue=${value}
    hint="Every viewer of the tenant can read it. Runs that exist keep their values." />
  <label><input type="checkbox" name="shared" defaultChecked=${shared} /> Let the tenant's descendants inherit it</label>`;

const sharing = ({ shared, inherited_from }) => (inherited_from ? `from ${inherited_from}` : shared ? "shared" : "–");

const actions = ({ tenant, name, value, shared, inherited_from }) =>
  !inherited_from &&
  html`<div class="tools" key="${tenant}/${name}">
    <${Action} label="Update" title="Update ${name}" perform=${(values) => save({ tenant, name, ...values })}>
      <${Settings} value=${value} shared=${shared} />
    <//>
    <${Action} label="Delete" kind="danger" title="Delete ${name}"
      perform=${(values) => request("DELETE", api(["variables", tenant, name], { force: "force" in values }))}>
      <label><input type="checkbox" name="force" /> Delete it even if jobs use it</label>
    <//>
  </div>`;

const COLUMNS = [
  { name: "Variable", cell: ({ tenant, name }) => html`<span class="dim">${tenant}/</span>${name}` },
  { name: "Value", cell: ({ value }) => html`<code title=${value}>${value}</code>` },
  { name: "Sharing", width: "12rem", cell: sharing },
  { name: "Actions", width: "14rem", cell: actions },
];

export function Variables() {
  const { tenant } = useCaller();
  return html`
    <${Heading} title="Variables">
      <${Action} label="Add variable" kind="primary" title="Add a variable" perform=${add}>
        <${Field} label="Name" name="name" required />
        <${Field} label="Tenant" name="tenant" required defaultValue=${tenant ?? "default"} />
        <${Settings} />
      <//>
    <//>
    <${Card}>
      <${PagedTable} label="Variables" columns=${COLUMNS} parts=${["variables"]}
        empty=${"No variables. Add one for each setting that differs by environment or customer."} />
    <//>`;
}
