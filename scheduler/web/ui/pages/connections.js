// Connections to data stores. The server describes the form's fields, and validates them as the CLI does.

import { api, request } from "../api.js";
import { Action, Field } from "../components/action.js";
import { Loaded, Message } from "../components/basics.js";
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
import { capitalize } from "../format.js";
import { useFetch } from "../live/hooks.js";
import { html, useState } from "../ui.js";

/** Ends the name of a form field whose text is stored in base64. */
const PEM = ":pem";
const TLS_SETTINGS = ["tls", "ca", "client_cert"];

const label = (name) =>
  capitalize(name.replace("_", " ").replace(/\b(id|tls|ca|sasl)\b/, (word) => word.toUpperCase()));
const encode = (text) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

function decode(base64) {
  try {
    return new TextDecoder().decode(Uint8Array.from(atob(base64), (char) => char.charCodeAt(0)));
  } catch {
    return base64;
  }
}

function save({ tenant, name, secret, client_key, ...fields }, { shared = false, source = null } = {}) {
  const settings = Object.entries(fields).map(([field, text]) =>
    field.endsWith(PEM) ? [field.slice(0, -PEM.length), encode(text)] : [field, text.trim()],
  );
  return request("PUT", api(["connections", tenant, name]), {
    settings: Object.fromEntries(settings),
    secret,
    client_key,
    shared,
    // A provider without a secret has no field for one, and so ends the reference too.
    source: source && secret === "" ? source : "",
  });
}

async function add(connection) {
  await checkIsNew(connection.tenant, CONNECTION_PREFIX + connection.name);
  await save(connection);
}

function Setting({ setting: { name, description, pem }, value = "" }) {
  const field = pem ? { as: "textarea", name: name + PEM, defaultValue: decode(value) } : { name, defaultValue: value };
  return html`<${Field} ...${field} label=${label(name)} hint=${html`<${Message} text=${description} />`} autocomplete="off" />`;
}

function Settings({ stored = { kind: "pg" }, source = null }) {
  const hint = source
    ? `Leave it empty to keep reading it from ${source}.`
    : "It is never shown again, and must be entered with every change.";
  const [choice, setChoice] = useState(/** @type {Record<string, string>} */ (stored));
  const form = ({ kinds, settings }) => {
    const kind = kinds.find(({ name }) => name === choice.kind) ?? kinds[0];
    const provider = kind.providers.find(({ name }) => name === choice.auth) ?? kind.providers[0];
    const fields = (isTls) =>
      settings
        .filter(({ name }) => provider.settings.includes(name) && TLS_SETTINGS.includes(name) === isTls)
        .map((setting) => html`<${Setting} key=${setting.name} setting=${setting} value=${stored[setting.name]} />`);
    return html`
      <div class="columns">
        <${Field} label="Kind" name="kind" value=${kind.name} onChange=${({ target }) => setChoice({ kind: target.value })}>
          ${kinds.map(({ name, description }) => html`<option value=${name}>${name}: ${description}</option>`)}
        <//>
        <${Field} label="Credentials" name="auth" value=${provider.name}
          onChange=${({ target }) => setChoice({ kind: kind.name, auth: target.value })}>
          ${kind.providers.map(({ name }) => html`<option value=${name}>${name}</option>`)}
        <//>
      </div>
      ${fields(false)}
      ${
        provider.secret &&
        html`<${SecretField} label=${provider.name === "key" ? "Key or password" : capitalize(provider.secret)}
          name="secret" required=${!source} hint=${hint} />`
      }
      ${
        provider.settings.includes("tls") &&
        html`<details open=${TLS_SETTINGS.some((name) => stored[name])}>
          <summary>TLS</summary>
          ${fields(true)}
          <${SecretField} label="Client key" name="client_key" required=${false} hint="Private key of the certificate" />
        </details>`
      }`;
  };
  return html`<${Loaded} from=${useFetch(api(["connection-kinds"]))}>${form}<//>`;
}

const COLUMNS = [
  { ...NAME_COLUMN, width: "20%" },
  { name: "Kind", width: "7rem", cell: ({ settings }) => html`<code>${settings.kind ?? "az"}</code>` },
  { name: "Endpoint", width: "26%", cell: ({ settings }) => settings.endpoint ?? "–" },
  { name: "Account", cell: ({ settings }) => settings.account ?? "–" },
  CHANGED_COLUMN,
  {
    name: "Actions",
    width: "8rem",
    cell: ({ tenant, name, settings, shared, source }) => html`<${Action} label="Update" title="Update ${qualified({ tenant, name })}"
      perform=${(values) => save({ ...values, tenant, name }, { shared, source })}>
      <${Settings} stored=${settings} source=${source} />
    <//>`,
  },
];

const select = (secrets) =>
  secrets
    .filter(({ name }) => name.startsWith(CONNECTION_PREFIX))
    .map((secret) => ({ ...secret, name: secret.name.slice(CONNECTION_PREFIX.length) }));

export const Connections = ({ query }) => html`<${ListPage} title="Connections" list="secrets" select=${select}
  query=${query} columns=${COLUMNS} bulk=${deleteSecrets("connection", CONNECTION_PREFIX)}
  empty="No connections yet. A connection holds the endpoint and credentials of a data store.">
  <${Action} label="Add connection" kind="primary" title="Add a connection" perform=${add}>
    <${NameFields} tenant=${query.tenant} /><${Settings} />
  <//>
<//>`;
