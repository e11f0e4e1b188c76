// What people want to know first: why a run has failed, and why it waits.

import { Message } from "../../parts/basics.js";
import { plain } from "../../parts/terminal.js";
import { useLog } from "../../parts/log.js";
import { html } from "../../ui.js";
import { counted, instant, stepState, taskName } from "../../words.js";

const LAST_LINES = 4;
const WAITS_MAX = 5;
const NAMES_MAX = 20;

/** The ends of both streams, by time. Many programs warn on stderr, and print their error on stdout. */
function LastLines({ source }) {
  const { lines } = useLog(source, { tail_lines: LAST_LINES });
  const shown = lines.slice(-2 * LAST_LINES);
  return shown.length > 0 && html`<pre>${shown.map((line) => plain(line.text).slice(0, 400)).join("\n")}</pre>`;
}

export function Cause({ run, task }) {
  const attempt = task?.attempts.at(-1);
  return html`<section class="note bad" aria-label="Cause">
    <b>${task ? taskName(task) : "The run"}: ${(task ?? run).reason?.text}</b>
    ${attempt && ` on ${attempt.node}, after ${counted(attempt.number, "attempt")}.`}
    ${run.holds_up.length > 0 && ` This holds up ${run.holds_up.join(", ")}.`}
    ${
      attempt &&
      html`<${LastLines} source=${{ run: run.id, task: task.name, index: task.index, attempt: attempt.number }} />`
    }
  </section>`;
}

/** The timeline has tasks, and a step has none before it may begin. */
export function NotStarted({ run }) {
  const hasTasks = (step) => step.ready || step.live || step.backoff || step.succeeded || step.failed;
  const steps = run.steps.filter((step) => stepState(step) === "upstream_failed" || !hasTasks(step));
  const names = steps.slice(0, NAMES_MAX).map((step) => `${step.name} (${stepState(step).replace("_", " ")})`);
  if (steps.length > NAMES_MAX) names.push(`and ${steps.length - NAMES_MAX} more`);
  return names.length > 0 && html`<p class="toolbar dim">Not started: ${names.join(", ")}</p>`;
}

function why({ silence, wait }, run) {
  if (silence) {
    const then = silence.elsewhere_ms
      ? `at ${instant(silence.elsewhere_ms)}`
      : "once an operator declares the node dead";
    return `node ${silence.node} is silent; the task starts elsewhere ${then}`;
  }
  // The graph says which steps wait for others.
  return wait?.word === "dependency" && run.state !== "waiting" ? null : wait?.text;
}

export function Waits({ run }) {
  const waiting = run.steps.filter((step) => why(step, run));
  return (
    waiting.length > 0 &&
    html`<section class="note wait" aria-label="Why it waits">
      ${waiting
        .slice(0, WAITS_MAX)
        .map((step) => html`<p><b>${step.name} waits:</b> <${Message} text=${why(step, run)} /></p>`)}
      ${waiting.length > WAITS_MAX && html`<p>And ${waiting.length - WAITS_MAX} more.</p>`}
    </section>`
  );
}
