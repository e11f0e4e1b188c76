// The progress of a service's update, and why it failed.

import { Card, Elapsed, Message } from "../../components/basics.js";
import { runLink } from "../../router.js";
import { html } from "../../ui.js";
import { LastLines } from "../run/banners.js";
import { Promote, isStopped } from "./actions.js";

const STAGES = { good: "updated", busy: "in progress", bad: "failing", idle: "not updated" };

/** @param {Props<{ service: Schemas["ServiceView"] }>} props */
export function Failure({ title, service, failure }) {
  const instance = [...service.instances, ...service.history].find(({ run }) => run === failure.run);
  const attempt = failure.attempt ?? instance?.attempt;
  return html`<section class="note bad" aria-label=${title}>
    <b>${title}: </b><${Message} text=${failure.reason} />
    ${attempt && html`<${LastLines} source=${{ run: failure.run, task: service.name, index: 0, attempt }} />`}
    <p><a href=${runLink(failure.run)}>Open the instance</a></p>
  </section>`;
}

/** Returns a key of `STAGES` for the instances that share an index. */
function stage(instances) {
  const updated = instances.findLast(({ outdated, state }) => !outdated && state !== "draining");
  if (!updated) return "idle";
  if (["backoff", "unready", "lost"].includes(updated.state)) return "bad";
  return updated.state === "ready" && instances.length === 1 ? "good" : "busy";
}

/** @param {Props<{ service: Schemas["ServiceView"] }>} props */
function Progress({ service, title }) {
  const indexes = [...Map.groupBy(service.instances, ({ name }) => name)].map(([name, all]) => [name, stage(all)]);
  const count = (kind) => indexes.filter(([, other]) => other === kind).length;
  const tools = html`
    <span class="dim">started <${Elapsed} from=${service.update.started_ms} /> ago</span>
    ${["canary", "paused"].includes(service.update.state) && html`<${Promote} service=${service} />`}`;
  return html`<${Card} title=${title} tools=${tools}><div class="rollout">
    <div role="progressbar" aria-label="Updated instances" aria-valuenow=${count("good")} aria-valuemax=${indexes.length}>
      ${indexes.map(([name, kind]) => html`<span key=${name} class=${kind} title="${name}: ${STAGES[kind]}" />`)}
    </div>
    <p>
      ${Object.entries(STAGES).map(([kind, label]) => count(kind) > 0 && html`<span class="state ${kind}">${count(kind)} ${label}</span>`)}
    </p>
  </div><//>`;
}

/** @param {Props<{ service: Schemas["ServiceView"] }>} props */
export function Update({ service }) {
  if (isStopped(service)) return null;
  const { state, version, stable_version, failure } = service.update;
  const title = {
    rolling: service.desired ? `Rolling out version ${version}` : `Version ${version} is waiting for an instance`,
    canary: `Version ${version} is waiting for promotion`,
    reverting: `Reverting to the spec of version ${stable_version}`,
    paused: `The update to version ${version} is paused`,
  }[state];
  const result = `Version ${version} failed${state === "reverted" ? " and was reverted" : ""}`;
  return html`
    ${failure && html`<${Failure} title=${result} service=${service} failure=${failure} />`}
    ${title && html`<${Progress} service=${service} title=${title} />`}`;
}
