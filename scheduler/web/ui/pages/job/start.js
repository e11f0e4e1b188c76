// The form that starts a run, with new parameters or with those of an earlier run.

import { api, request } from "../../api.js";
import { Action, Dialog, Field } from "../../components/action.js";
import { Message } from "../../components/basics.js";
import { capitalize } from "../../format.js";
import { useFetch } from "../../live/hooks.js";
import { navigate, runLink } from "../../router.js";
import { html, useState } from "../../ui.js";
import { DATE_FIELD, target } from "./actions.js";

const formatInstant = (time) => new Date(time).toISOString().replace(".000Z", "Z");

const INPUTS = {
  text: { as: "textarea", rows: 1, spellcheck: false },
  json: { as: "textarea", rows: 3, spellcheck: false },
  integer: { type: "number" },
  float: { type: "number", step: "any" },
  date: { type: "date" },
  timestamp: { type: "datetime-local", step: 1 },
  list: { as: "textarea", rows: 3, placeholder: "One item per line, or a JSON array" },
};
/** Converts the text of a form field to the value of a parameter, where the two differ. */
const ENCODERS = {
  timestamp: formatInstant,
  list: (text) => (text.startsWith("[") ? text : JSON.stringify(text.split(/\r?\n/).filter(Boolean))),
};
/** The names of the form's own fields. No parameter can have them. */
const AS_OF = ":as_of";
const FORCE = ":force";

/** Formats a time as the value of a `datetime-local` field, which omits zero seconds. */
function localTime(text) {
  const time = new Date(text);
  const shifted = new Date(time.getTime() - time.getTimezoneOffset() * 60_000);
  return shifted.toISOString().slice(0, shifted.getUTCSeconds() ? 19 : 16);
}

/** Returns what a field shows at first. `earlier` is the parameter's value in the run that is repeated, if any. */
function initialText({ kind, default: defaultValue }, earlier) {
  if (earlier === undefined) {
    // Text starts with its default, so that it can be edited, and also cleared.
    const isConstant = defaultValue !== null && !defaultValue.includes("${");
    return kind === "text" && isConstant ? defaultValue.replace(/\r\n?/g, "\n") : "";
  }
  if (kind === "timestamp") return Number.isNaN(Date.parse(earlier)) ? "" : localTime(earlier);
  return earlier.replace(/\r\n?/g, "\n");
}

/** Returns the value to send for a field's text, or `undefined` for the default. */
function submittedValue(param, text, earlier) {
  if (text === "" && param.kind !== "text") return undefined;
  // A field cannot show every value exactly, so an untouched one keeps the original.
  if (text === initialText(param, earlier)) return earlier;
  return (ENCODERS[param.kind] ?? String)(text);
}

function Param({ param, earlier }) {
  const { name, kind, description, options, default: defaultValue } = param;
  const hints = [
    description,
    kind === "timestamp" && "In your time zone",
    kind === "list" && options.length > 0 && `Options: ${options.join(", ")}`,
    defaultValue !== null && `Default: ${defaultValue}`,
  ];
  const isGone = kind === "choice" && Boolean(earlier) && !options.includes(earlier);
  const required = isGone || (defaultValue === null && earlier !== "");
  const field = { label: name, name, hint: hints.filter(Boolean).join(" · "), required };
  const initial = initialText(param, earlier);

  const choices = { bool: ["true", "false"], choice: options }[kind];
  if (!choices) return html`<${Field} ...${field} ...${INPUTS[kind]} defaultValue=${initial} />`;
  const option = (text) => html`<option value=${text} selected=${text === initial}>${text}</option>`;
  return html`<${Field} ...${field}>${["", ...choices].map(option)}<//>`;
}

/** @param {{ job: Schemas["JobView"], run?: Schemas["RunView"] }} props The job must include its spec. */
export function Start({ job, run }) {
  const [started, setStarted] = useState(null);
  const { params } = job.spec;
  const earlier = new Map(Object.entries(run?.params ?? {}));
  const removed = [...earlier.keys()].filter((name) => !params.some((param) => param.name === name));

  const start = async ({ [AS_OF]: as_of, [FORCE]: force, ...values }) => {
    const entry = (param) => [param.name, submittedValue(param, values[param.name], earlier.get(param.name))];
    const overrides = Object.fromEntries(params.map(entry));
    const reply = await request("POST", target(job), { start: true, params: overrides, as_of, force: Boolean(force) });
    if (reply.date_notes.length > 0) setStarted(reply);
    else navigate(runLink(reply.run));
  };
  const showRun = () => {
    setStarted(null);
    navigate(runLink(started.run));
  };

  // Defaults can depend on the logical date, so a run for a chosen date is repeated for that date.
  const hasDate = run && run.logical_date_ms !== run.created_ms;
  const date = hasDate ? formatInstant(run.logical_date_ms) : "";
  return html`
    <${Action} label=${run ? "Run again" : "Run now"} kind=${run ? undefined : "primary"} title="Run ${job.name}"
      perform=${start}>
      <p>This starts a run of version ${job.version}.</p>
      ${removed.length > 0 && html`<p class="note wait">This version no longer has these parameters: ${removed.join(", ")}.</p>`}
      ${params.map((param) => html`<${Param} param=${param} earlier=${earlier.get(param.name)} />`)}
      <${Field} label="Logical date" name=${AS_OF} ...${DATE_FIELD} required=${false} defaultValue=${date}
        hint="In the job's time zone, unless it ends in Z. If it is empty, the run uses the current time." />
      <${Field} label="Concurrency limits and upstream jobs" name=${FORCE}>
        <option value="">wait for them</option>
        <option value="force">ignore them</option>
      <//>
    <//>
    ${
      started &&
      html`<${Dialog} title="The run was created" onClose=${showRun}>
        ${started.date_notes.map((note) => html`<p class="note wait"><${Message} text=${capitalize(note)} /></p>`)}
      <//>`
    }`;
}

/** @param {Props<{ run: Schemas["RunView"] }>} props */
export function StartAgain({ run }) {
  const job = useFetch(api(["jobs", run.tenant, run.job], { with_spec: true }), run.newer_version).data;
  return job && html`<${Start} key=${run.id} job=${job} run=${run} />`;
}
