import { api, request } from "../api.js";
import { Action } from "../components/action.js";
import {
  CHANGED_COLUMN,
  CONNECTION_PREFIX,
  ListPage,
  NAME_COLUMN,
  NameFields,
  SecretField,
  checkIsNew,
  deleteSecrets,
  qualified,
} from "../components/credentials.js";
import { html } from "../ui.js";

const Value = () => html`<${SecretField} label="Value" name="value" hint="It is encrypted, and never shown again." />`;

const save = ({ tenant, name, value, shared = false }) =>
  request("PUT", api(["secrets", tenant, name]), { value, shared });

async function add(secret) {
  if (secret.name.startsWith(CONNECTION_PREFIX)) throw new Error("add connections on the Connections page");
  await checkIsNew(secret.tenant, secret.name);
  await save(secret);
}

const COLUMNS = [
  { ...NAME_COLUMN, width: "40%" },
  { name: "Version", width: "8rem", cell: (secret) => secret.version },
  { name: "Source", cell: (secret) => secret.source ?? "–" },
  CHANGED_COLUMN,
  {
    name: "Actions",
    width: "8rem",
    cell: (secret) => html`<${Action} label="Update" title="Update ${qualified(secret)}"
      perform=${({ value }) => save({ ...secret, value })}><${Value} /><//>`,
  },
];

const select = (secrets) => secrets.filter(({ name }) => !name.startsWith(CONNECTION_PREFIX));

export const Secrets = ({ query }) => html`<${ListPage} title="Secrets" list="secrets" select=${select} query=${query}
  columns=${COLUMNS} bulk=${deleteSecrets("secret")} empty="No secrets yet.">
  <${Action} label="Add secret" kind="primary" title="Add a secret" perform=${add}>
    <${NameFields} tenant=${query.tenant} /><${Value} />
  <//>
<//>`;
