// Lists semaphores with their holders, and creates, resizes and deletes them.

import { api, request, requestAll } from "../api.js";
import { useCaller } from "../caller.js";
import { Action, Field } from "../components/action.js";
import { Bar, Card, Heading } from "../components/basics.js";
import { PagedTable } from "../components/table.js";
import { shortId } from "../format.js";
import { runLink } from "../router.js";
import { html } from "../ui.js";

const save = ({ tenant, name, permits, description }) =>
  request("PUT", api(["semaphores", tenant, name]), { permits: Number(permits), description });

/** Setting a semaphore resizes an existing one, which a user who adds one does not expect. */
async function add(semaphore) {
  const { tenant, name } = semaphore;
  const items = await requestAll(["semaphores"], { tenant });
  if (items.some((other) => other.tenant === tenant && other.name === name))
    throw new Error("this name is taken; update it in the list instead");
  await save(semaphore);
}

const Settings = ({ permits = 1, description }) => html`
  <${Field} label="Permits" name="permits" type="number" min="0" required defaultValue=${String(permits)}
    hint="1 makes it a mutex, and 0 blocks all new holders. Current holders are never stopped." />
  <${Field} label="Description" name="description" maxlength="200" defaultValue=${description} />`;

const usage = ({ held, permits }) =>
  html`<span class="usage"><span>${held} of ${permits}</span><${Bar} part=${held} whole=${permits} /></span>`;

const holderName = ({ job, run, task }) => `${job} ${task ?? shortId(run)}`;

const holderLinks = ({ holders }) => html`<span title=${holders.map(holderName).join("\n")}>
  ${holders.map((holder, index) => html`${index > 0 && ", "}<a href=${runLink(holder.run)}>${holderName(holder)}</a>`)}
  ${holders.length === 0 && "–"}
</span>`;

const actions = ({ tenant, name, permits, description }) => html`<div class="tools" key="${tenant}/${name}">
  <${Action} label="Update" title="Update ${name}" perform=${(values) => save({ tenant, name, ...values })}>
    <${Settings} permits=${permits} description=${description} />
  <//>
  <${Action} label="Delete" kind="danger" title="Delete ${name}"
    perform=${() => request("DELETE", api(["semaphores", tenant, name]))}>
    <p>A semaphore can be deleted only if no job uses it.</p>
  <//>
</div>`;

const COLUMNS = [
  { name: "Semaphore", cell: ({ tenant, name }) => html`<span class="dim">${tenant}/</span>${name}` },
  { name: "Permits held", width: "9rem", cell: usage },
  { name: "Waiting", width: "5.5rem", cell: ({ waiting }) => waiting },
  { name: "Holders", cell: holderLinks },
  { name: "Description", cell: ({ description }) => html`<span title=${description}>${description || "–"}</span>` },
  { name: "Actions", width: "14rem", cell: actions },
];

export function Semaphores() {
  const { tenant } = useCaller();
  return html`
    <${Heading} title="Semaphores">
      <${Action} label="Add semaphore" kind="primary" title="Add a semaphore" perform=${add}>
        <${Field} label="Name" name="name" required />
        <${Field} label="Tenant" name="tenant" required defaultValue=${tenant ?? "default"} />
        <${Settings} />
      <//>
    <//>
    <${Card}>
      <${PagedTable} label="Semaphores" columns=${COLUMNS} parts=${["semaphores"]}
        empty=${"No semaphores. Add one, and list it in the `semaphores` of the tasks or jobs that it should limit."} />
    <//>`;
}
