// The buttons that change a service.

import { api, request } from "../../api.js";
import { Action, Field } from "../../components/action.js";
import { html } from "../../ui.js";

const post = ({ tenant, name }, action, body) => request("POST", api(["services", tenant, name, action]), body);

export const isStopped = ({ status }) => ["stopping", "stopped"].includes(status);

/** Restarts one instance, or all of them. */
export const Restart = ({ service, instance }) =>
  instance?.state !== "draining" &&
  html`<${Action} label=${instance ? "Restart" : "Restart all"} title="Restart ${(instance ?? service).name}"
    perform=${() => post(service, "restart", { instance: instance?.index })}>
    <p>Instances are replaced as in an update, and the new ones get the current secrets.</p>
  <//>`;

export const Promote = ({ service }) => html`<${Action} label="Promote" kind="primary"
  title="Promote version ${service.update.version}"
  perform=${() => post(service, "promote", { version: service.update.version })}>
  <p>This updates the remaining instances.</p>
<//>`;

const Scale = ({ service }) => html`<${Action} label="Scale" title="Scale ${service.name}"
  perform=${({ replicas }) => post(service, "scale", { replicas: Number(replicas) })}>
  <${Field} label="Instances" name="replicas" type="number" min="0" required defaultValue=${String(service.desired)}
    hint="This lasts until a spec with a different number is applied. Volumes are kept." />
<//>`;

const Rollback = ({ service }) => html`<${Action} label="Roll back" title="Roll back ${service.name}"
  perform=${({ version }) => post(service, "rollback", version ? { version: Number(version) } : {})}>
  <${Field} label="Version" name="version" type="number" min="1" hint="Leave this empty for the last stable version." />
<//>`;

export const Actions = ({ service }) =>
  !isStopped(service) &&
  html`
    ${!service.scaling && html`<${Scale} service=${service} />`}
    <${Restart} service=${service} />
    ${service.version > 1 && html`<${Rollback} service=${service} />`}
    <${Action} label="Stop" kind="danger" title="Stop ${service.name}"
      perform=${() => request("POST", api(["jobs", service.tenant, service.name, "stop"]))}>
      <p>This stops all instances at once. To start the service again, run <code>berth service apply</code>.</p>
    <//>`;
