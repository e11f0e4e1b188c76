// The banners at the top of a run page: why the run failed, why it is waiting, and which files its tasks left behind.

import { Message } from "../../components/basics.js";
import { useLog } from "../../components/log.js";
import { linkFrame } from "../../components/source.js";
import { toPlainText } from "../../components/terminal.js";
import { attemptResult, plural, taskName, timestamp } from "../../format.js";
import { html } from "../../ui.js";

const LAST_LINES = 4;
const WAITS_MAX = 5;
const NAMES_MAX = 8;
/** Number of failed tasks that the run page loads. */
export const FAILURES_MAX = 100;

/** Shows the tail of both streams, merged by time. Many programs warn on stderr but print errors on stdout. */
export function LastLines({ source, hasLinks = false }) {
  const { lines } = useLog(source, { tail_lines: LAST_LINES });
  const shown = lines.slice(-2 * LAST_LINES);
  const render = (line, row) => {
    const text = toPlainText(line.text).slice(0, 400);
    return [row > 0 && "\n", (hasLinks && linkFrame(text, source)) || text];
  };
  return shown.length > 0 && html`<pre>${shown.map(render)}</pre>`;
}

function OtherFailures({ tasks }) {
  const more = tasks.length - NAMES_MAX;
  return html`<p>
    Also failed: ${tasks.slice(0, NAMES_MAX).map(taskName).join(", ")}
    ${more > 0 && ` and ${tasks.length + 1 === FAILURES_MAX ? "at least " : ""}${more} more`}.
  </p>`;
}

export function Cause({ run, failures: [task, ...others] }) {
  const attempt = task?.attempts.at(-1);
  const cause = attempt && task.reason?.exit_code ? attemptResult(attempt) : (task ?? run).reason?.text;
  const isTolerated = run.steps.some((step) => step.tolerated && step.name === task?.name);
  return html`<section class="note ${isTolerated ? "wait" : "bad"}" aria-label="Failure cause">
    <b>${isTolerated && "Tolerated failure of "}${task ? taskName(task) : "Run"}: ${cause}</b>
    ${attempt && ` on ${attempt.node}, after ${plural(attempt.number, "attempt")}.`}
    ${run.blocked_jobs.length > 0 && ` This blocks ${run.blocked_jobs.join(", ")}.`}
    ${
      attempt &&
      html`<${LastLines} hasLinks source=${{ run: run.id, task: task.name, index: task.index, attempt: attempt.number }} />`
    }
    ${others.length > 0 && html`<${OtherFailures} tasks=${others} />`}
  </section>`;
}

function waitReason({ disconnection, wait }, run) {
  if (disconnection) {
    const then = disconnection.reschedule_ms
      ? `at ${timestamp(disconnection.reschedule_ms)}`
      : "once an operator declares the node dead";
    return `node ${disconnection.node} is disconnected; the task will be rescheduled ${then}`;
  }
  // Approvals have banners of their own.
  if (wait?.kind === "approval") return null;
  // The graph already shows dependencies between steps.
  return wait?.kind === "dependency" && run.state !== "waiting" ? null : wait?.text;
}

/** @param {Props<{ run: Schemas["RunView"] }>} props */
export function Waits({ run }) {
  const waiting = run.steps.filter((step) => waitReason(step, run));
  return (
    waiting.length > 0 &&
    html`<section class="note wait" aria-label="Wait reason">
      ${waiting
        .slice(0, WAITS_MAX)
        .map((step) => html`<p><b>${step.name} is waiting:</b> <${Message} text=${waitReason(step, run)} /></p>`)}
      ${waiting.length > WAITS_MAX && html`<p>And ${waiting.length - WAITS_MAX} more.</p>`}
    </section>`
  );
}

/** @param {Props<{ run: Schemas["RunView"] }>} props */
export function Warnings({ run }) {
  const steps = run.steps.filter((step) => step.warning);
  const kept = run.retries?.warnings ?? [];
  if (steps.length === 0 && kept.length === 0) return null;
  return html`<section class="note wait" aria-label="Warnings">
    ${kept.map((warning) => html`<p><b>Possibly out of date:</b> <${Message} text="${warning}." /></p>`)}
    ${steps.map((step) => html`<p><b>${step.name}</b> <${Message} text="${step.warning}." /></p>`)}
  </section>`;
}
