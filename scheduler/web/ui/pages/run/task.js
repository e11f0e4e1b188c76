// One task of a run: its attempts, its progress, and a panel with its log or other details.

import { api } from "../../api.js";
import { Bar, Card, Empty, Loaded, Message, Tabs } from "../../components/basics.js";
import { Digest } from "../../components/images.js";
import { Log } from "../../components/log.js";
import { bytes, duration, isControlTask, number, taskName } from "../../format.js";
import { useLive } from "../../live/hooks.js";
import { navigate, withQuery } from "../../router.js";
import { html, useEffect, useRef } from "../../ui.js";
import { TaskActions } from "./actions.js";
import { Files } from "./files.js";
import { Command, Outputs, Resources, TaskSource } from "./panels.js";

/** The page scrolls to a chosen task if less of its details is in view, as in a narrow window. */
const VISIBLE_PX_MIN = 300;
const PANELS = new Map([
  ["", { title: "Log", view: Log }],
  ["outputs", { title: "Outputs", view: Outputs }],
  ["source", { title: "Source", view: TaskSource }],
  ["command", { title: "Command", view: Command }],
  ["files", { title: "Files", view: Files }],
  ["resources", { title: "Resources", view: Resources }],
]);
const TABS = Object.fromEntries([...PANELS].map(([name, { title }]) => [name, title]));

/** @param {Props<{ run: Schemas["RunView"] }>} props */
export function Task({ run, selected, query }) {
  const tasks = useLive(api(["runs", run.id, "tasks"], { ...selected, with_outputs: true }));
  const task = tasks.data?.items[0];
  const anchor = useRef(null);
  useEffect(() => {
    if (!tasks.data || !query.task) return;

    const card = anchor.current.parentNode;
    if (card.getBoundingClientRect().top > innerHeight - VISIBLE_PX_MIN) card.scrollIntoView({ block: "nearest" });
  }, [Boolean(tasks.data), query.task, query.index]);
  const attempts = task?.attempts ?? [];
  const attempt = attempts.find((entry) => entry.number === Number(query.attempt)) ?? attempts.at(-1);
  const usage = useLive(attempt && attempt.state !== "ended" && api(["usage"], { run: run.id, ...selected }));
  const measured = usage.data?.items[0];
  const progress = measured?.progress ?? attempt?.progress;
  const memory = measured?.usage?.memory_peak_bytes ?? attempt?.memory_peak_bytes;
  const step = run.steps.find(({ name }) => name === selected.task);
  const choose = (event) => navigate(withQuery({ ...selected, attempt: event.target.value, at: "" }));
  const tools = html`
    ${attempt?.runtime && html`<span class="dim"><${Digest} digest=${attempt.image_digest} /> (${attempt.runtime})</span>`}
    ${memory > 0 && html`<span class="dim">Peak memory ${bytes(memory)}</span>`}
    ${
      attempts.length > 1 &&
      html`<select aria-label="Attempt" value=${attempt.number} onChange=${choose}>
        ${attempts.map(
          (entry) =>
            html`<option value=${entry.number}>Attempt ${entry.number}: ${entry.reason?.text ?? entry.state}</option>`,
        )}
      </select>`
    }
    ${step && tasks.data && html`<${TaskActions} key=${JSON.stringify(selected)} run=${run} step=${step} task=${task} />`}`;
  const source = { run: run.id, ...selected, attempt: attempt?.number };
  const panel = PANELS.get(query.panel) ?? PANELS.get("");
  const hasNoNode = task && isControlTask(task);
  const content = () =>
    attempt || panel.view === TaskSource || (hasNoNode && panel.view === Outputs)
      ? html`<${panel.view} key=${JSON.stringify([source, query.at])} source=${source} query=${query}
          task=${task} attempt=${attempt} version=${run.version} />`
      : html`<${Empty} text=${hasNoNode ? "This task runs on no node, so it has only outputs." : "This task has not started."} />`;
  return html`<${Card} title="${panel.title} of ${task ? taskName(task) : selected.task}" tools=${tools}>
    <div ref=${anchor} />
    <${Tabs} name="panel" value=${query.panel} choices=${TABS} />
    ${step && html`<${Outcome} step=${step} task=${task} />`}
    ${progress && html`<${Progress} ...${progress} />`}
    <${Warnings} outputs=${task?.outputs} />
    <${Loaded} from=${tasks}>${content}<//>
  <//>`;
}

/**
 * Says who marked a task, or why it was skipped.
 * @param {{ step: Schemas["StepView"], task?: Schemas["TaskView"] }} props
 */
function Outcome({ step, task }) {
  const mark = step.mark ?? step.index_marks.find(({ index }) => index === task?.index)?.mark;
  if (mark) return html`<p class="note idle"><b>Marked by <bdi>${mark.by}</bdi>:</b> ${mark.note}</p>`;
  // Only the latest marks of items are kept. Without a note, the log of an earlier one would contradict its state.
  const own = task?.attempts.at(-1)?.reason;
  if (own && task.reason && (own.kind === "succeeded") !== (task.reason.kind === "succeeded")) {
    return html`<p class="note idle"><b>The last attempt's result was overridden:</b> ${task.reason.text}</p>`;
  }
  // A task that skipped itself gives its reason as a progress note.
  const hasOwnReason = task?.attempts.at(-1)?.progress?.note;
  if ((task?.reason?.kind ?? step.state) !== "skipped" || !step.skip_cause || hasOwnReason) return null;
  return html`<p class="note idle"><b>Skipped:</b> <${Message} text=${step.skip_cause} /></p>`;
}

// What a transfer skipped or altered. Its log has the complete list.
function Warnings({ outputs }) {
  const output = (name) => outputs?.[name]?.[0];
  if (!output("warnings") || !output("skipped") || !output("altered")) return null;
  return html`<div class="warnings wait" role="note">
    <strong>${output("skipped")} skipped, ${output("altered")} altered</strong>
    <ul>${output("warnings")
      .split(" | ")
      .map((text) => html`<li>${text}</li>`)}</ul>
  </div>`;
}

function Progress({ done, total, unit, note, per_1000_s }) {
  const size = unit === "bytes" ? bytes : number;
  const count = [size(done), total && `of ${size(total)}`, unit !== "bytes" && unit].filter(Boolean).join(" ");
  const left = total > done && per_1000_s && `about ${duration(((total - done) / per_1000_s) * 1e6)} left`;
  return html`<div class="toolbar"><span class="usage full-width">
    <span>${[(done || total) && count, left, note].filter(Boolean).join(" · ")}</span>
    ${total > 0 && html`<${Bar} part=${done} whole=${total} />`}
  </span></div>`;
}
