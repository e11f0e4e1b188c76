// The outputs, the rendered command, the source and the resource usage of a task.

import { api } from "../../api.js";
import { Empty, Loaded, Properties } from "../../components/basics.js";
import { Source } from "../../components/source.js";
import { UsageCharts } from "../../components/usage-charts.js";
import { amount, bytes, duration, shellQuote } from "../../format.js";
import { useFetch, useLive } from "../../live/hooks.js";
import { html } from "../../ui.js";
import { PREVIEW, RESULT, Result } from "./result.js";

const NO_SAMPLES =
  "No samples. They are taken about every 10 seconds on nodes with cgroups or Docker, and are lost when the leader changes.";

const Entries = ({ entries }) => html`<dl class="entries">
  ${entries.map(({ name, value }) => html`<div><dt>${name}</dt><dd><pre>${value}</pre></dd></div>`)}
</dl>`;

/** @param {Props<{ task: Schemas["TaskView"], attempt: Schemas["AttemptView"] }>} props */
export function Outputs({ task, attempt }) {
  if (attempt !== task.attempts.at(-1)) return html`<${Empty} text="Only the latest attempt has outputs." />`;
  const hasResult = RESULT in task.outputs;
  const entries = Object.entries(task.outputs)
    .filter(([name]) => !(hasResult && [RESULT, PREVIEW].includes(name)))
    .map(([name, values]) => ({ name, value: values.join("\n") }));
  for (const [name, { count }] of Object.entries(task.large_outputs)) {
    entries.push({ name, value: `${count} values; print them with "berth run output"` });
  }
  if (hasResult)
    return html`<${Result} task=${task} />${entries.length > 0 && html`<${Entries} entries=${entries} />`}`;
  if (entries.length) return html`<${Entries} entries=${entries} />`;
  return html`<${Empty} text=${"No outputs. They appear when a task writes `key=value` to `$BERTH_OUTPUT` and succeeds."} />`;
}

export function Command({ source: { run, ...attempt } }) {
  const content = ({ command, settings, environment, retried_since }) => {
    const entries = [
      { name: "command", value: command.map(shellQuote).join(" ") },
      ...settings,
      { name: "environment", value: environment.map(({ name, value }) => `${name}=${value}`).join("\n") },
    ].filter(({ value }) => value);
    if (!entries.length) return html`<${Empty} text="This task has no command." />`;
    return html`
      ${retried_since && html`<p class="note wait">The run was retried after this attempt, so some values may have changed since.</p>`}
      <${Entries} entries=${entries} />`;
  };
  return html`<${Loaded} from=${useFetch(api(["runs", run, "command"], attempt))}>${content}<//>`;
}

/** The source of the run's version, opened at the task's function. */
export function TaskSource({ source: { run, ...selected }, version, attempt, query }) {
  const withSpec = useFetch(api(["runs", run], { with_spec: true }), version);
  const { data } = useFetch(attempt && api(["runs", run, "command"], selected));
  const command = data && [...data.command, ...data.settings.map(({ value }) => value)].join(" ");
  const content = ({ spec }) =>
    spec && html`<${Source} spec=${spec} version=${version} command=${command} query=${query} />`;
  return html`<${Loaded} from=${withSpec}>${content}<//>`;
}

export function Resources({
  source: { run, ...selected },
  attempt: { cpu_ms, memory_peak_bytes, started_ms, ended_ms },
}) {
  const content = (history) => {
    const { cpu, memory } = history.current;
    const properties = {
      "CPU request": amount("cpu", cpu.requested),
      "Average CPU":
        cpu_ms &&
        started_ms &&
        ended_ms - started_ms >= 1000 &&
        amount("cpu", (1000 * cpu_ms) / (ended_ms - started_ms)),
      "CPU time": cpu_ms && duration(cpu_ms),
      "Memory request": bytes(memory.requested),
      "Peak memory": memory_peak_bytes && bytes(memory_peak_bytes),
    };
    return html`<${Properties} of=${properties} />
      ${history.samples.length ? html`<${UsageCharts} history=${history} />` : html`<${Empty} text=${NO_SAMPLES} />`}`;
  };
  return html`<${Loaded} from=${useLive(api(["runs", run, "usage"], selected))}>${content}<//>`;
}
