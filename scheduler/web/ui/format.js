// Formatting of numbers, times and states.

const NUMBER = new Intl.NumberFormat("en", { maximumFractionDigits: 2 });
const pad = (value) => String(value).padStart(2, "0");

export const number = (value) => NUMBER.format(value);
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
/** Shortens an ID to the same length as the CLI. */
export const shortId = (id) => id.slice(0, 12);
export const taskName = ({ name, index, value = null, array }) => (array ? `${name}[${value ?? index}]` : name);

export function duration(ms) {
  const s = Math.round(ms / 1000);
  if (ms < 1000) return `${Math.max(0, Math.round(ms))}ms`;
  if (ms < 10_000) return `${Math.round(ms / 100) / 10}s`;
  if (s < 60) return `${s}s`;
  if (s < 3600) return `${Math.floor(s / 60)}m ${s % 60}s`;
  if (s < 86400) return `${Math.floor(s / 3600)}h ${Math.floor(s / 60) % 60}m`;
  return `${Math.floor(s / 86400)}d ${Math.floor(s / 3600) % 24}h`;
}

/** Formats a relative time, such as `5m ago` or `in 2h 10m`. */
export function relative(ms, now) {
  const distance = Math.round(Math.abs(ms - now) / 1000) * 1000;
  if (distance < 2000) return "now";
  return ms < now ? `${duration(distance).split(" ")[0]} ago` : `in ${duration(distance)}`;
}

/** Dates and times use the browser's time zone. */
export function day(ms) {
  const date = new Date(ms);
  return `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
}

export const clock = (ms) => new Date(ms).toTimeString().slice(0, 8);
export const timestamp = (ms) => `${day(ms)} ${clock(ms)}`;

/** Quotes an argument for a POSIX shell, if it needs that. */
export const shellQuote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** The duration of a retried run is measured from the retry, as in `berth run list`. */
export const runStart = (run) => run.retries?.at_ms ?? run.created_ms;

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, count)) / 10));
  return `${Math.round((count / 1024 ** power) * 10) / 10} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export const amount = (resource, value = 0) => (resource === "memory" ? bytes(value) : number(value / 1000));
export const amounts = (all) =>
  Object.entries(all)
    .map(([resource, value]) => `${amount(resource, value)} ${resource}`)
    .join(", ");

const CAUSES = { inputs: "new inputs" };

/** Returns the label for a run's trigger, such as "schedule" or "after (backfill)". */
export function runCause({ cause, root_cause }) {
  const root = CAUSES[root_cause] ?? root_cause;
  return ["after", "parent"].includes(cause) ? `${cause} (${root})` : root;
}

/** @param {Schemas["StepView"]} step */
export function stepState(step) {
  if (step.tolerated) return "tolerated";
  const isPartial = step.state === "open" || step.succeeded > 0;
  if (step.first_failure?.kind === "upstream_failed" && !isPartial) return "upstream_failed";
  if (step.state !== "open") return step.state;
  return step.live && step.wait?.kind !== "approval" ? "running" : "waiting";
}

/** Like `stepState`, but tells a step whose upstream steps are unfinished from one that waits for something else. */
export const shownState = (step) => (step.state === "waiting" ? "pending" : stepState(step));

/** A group has the first of these states that one of its steps has. */
const GROUP_STATES = [
  ...["running", "waiting", "pending", "failed", "cancelled", "upstream_failed"],
  ...["tolerated", "succeeded", "skipped"],
];

export const groupState = (steps) =>
  GROUP_STATES.find((state) => steps.some((step) => shownState(step) === state)) ?? "unknown";

/**
 * Says why an attempt ended. The last note of one that exited with an error is its exception, or what it was doing.
 * @param {Schemas["AttemptView"]} attempt
 */
export function attemptResult({ reason, progress, state }) {
  if (progress?.note && reason?.exit_code) return `${progress.note} (exit code ${reason.exit_code})`;
  if (progress?.note && reason?.kind === "postcondition_failed") return `${progress.note} (${reason.text})`;
  return reason?.text ?? state;
}

/** Returns true for a task that runs on no node, and so has no attempts. */
export const isControlTask = (task) => Boolean(task.approval || task.child_run || task.delay_ms);

/** Returns the state of a task or attempt, or its result if it has finished. */
export const taskState = (task) => (task.state === "ended" ? (task.reason?.kind ?? "unknown") : task.state);

export function nodeState(node) {
  if (node.state !== "ready") return node.state;
  if (node.drain?.cordon) return "cordoned";
  if (node.drain) return node.attempts || node.drain.awaits_runs ? "draining" : "drained";
  return node.unhealthy ? "unhealthy" : "ready";
}

const TONES = {
  good: ["succeeded", "approved", "ready", "delivered", "reachable", "live", "healthy"],
  busy: ["running", "starting", "updating"],
  wait: [
    ...["waiting", "cancelling", "stopping", "draining", "paused", "unhealthy", "reconnecting", "tolerated"],
    ...["canary", "degraded", "reverting"],
  ],
  idle: [
    ...["pending", "cancelled", "skipped", "stale", "stopped", "drained", "upstream_failed", "preempted", "unknown"],
    ...["idle", "ended"],
  ],
};

/** Returns the CSS class that sets a state's color and symbol. */
export const tone = (state) => Object.keys(TONES).find((name) => TONES[name].includes(state)) ?? "bad";

/** Formats an object as `a=1, b=2`. */
export const assignments = (values) =>
  Object.entries(values)
    .map((pair) => pair.join("="))
    .join(", ");
