// Gantt chart of a run: a bar per attempt, and a thin line for the wait before it.
// An array is one row, which shows its first failures and expands to all of its tasks.
// A group has a row that sums up its steps, and collapses them.

import { duration, groupState, isControlTask, number, shownState, taskName, taskState, tone } from "../format.js";
import { useNow, usePages } from "../live/hooks.js";
import { navigate, taskLink, withQuery } from "../router.js";
import { html } from "../ui.js";
import { Message, State, percent } from "./basics.js";
import { DENSE_ROW_PX, PagedTable, VirtualTable, useVirtualRows } from "./table.js";

/** Number of failed tasks shown below a collapsed array. */
const FAILURES_SHOWN = 3;

const span = (from, until, start, end) => ({
  left: percent(start - from, until - from),
  width: percent(end - start, until - from),
});

/** @param {Props<{ task: Schemas["TaskView"] }>} props */
function Track({ task, from, until }) {
  const between = (start, end) => span(from, until, start, end);
  const wait = (start, end, reason) =>
    html`<span class="delay" style=${between(start, end)} title="${reason}: ${duration(end - start)}" />`;
  const [marks, labels] = [[], []];
  let waitStart = from;
  for (const attempt of task.attempts.filter((entry) => (entry.ended_ms ?? until) >= from)) {
    const [start, end] = [attempt.started_ms ?? attempt.placed_ms, attempt.ended_ms ?? until];
    const state = attempt.reason?.text ?? attempt.state;
    const title = `attempt ${attempt.number} on ${attempt.node}: ${state}, ${duration(end - start)}`;
    marks.push(wait(waitStart, start, "waited"));
    marks.push(html`<span class="attempt ${tone(taskState(attempt))}" style=${between(start, end)} title=${title} />`);
    labels.push(title);
    waitStart = end;
  }
  if (task.wait) marks.push(wait(waitStart, until, task.wait.text));
  return html`<span class="track" role="img"
    aria-label=${labels.join("; ") || "no attempts in this period"}>${marks}</span>`;
}

/** One bar for a whole step, divided by the states of its tasks. */
function StepTrack({ step, from, until }) {
  const [start, end] = [step.placed_ms, step.ended_ms ?? until];
  if (!start && step.skip_cause) {
    return html`<span class="dim" title=${step.skip_cause}><${Message} text=${step.skip_cause} /></span>`;
  }
  if (!start || end < from) return html`<span class="track" />`;
  const counts = {
    [step.tolerated ? "wait" : "bad"]: step.failed,
    good: step.succeeded,
    idle: step.skipped + step.not_run,
    busy: step.live,
  };
  const text = `${step.succeeded} succeeded, ${step.failed} failed, ${step.skipped} skipped, ${step.live} running`;
  const part = ([kind, count]) => count > 0 && html`<i class=${kind} style=${{ height: percent(count, step.size) }} />`;
  return html`<span class="track" role="img" aria-label=${text}>
    <span class="delay" style=${span(from, until, from, start)} />
    <span class="attempt whole" style=${span(from, until, start, end)} title=${text}>
      ${Object.entries(counts).map(part)}
    </span>
  </span>`;
}

const isTask = (row) => "attempts" in row;

/** Sums up a group's steps in the shape of a step. */
function groupRow(name, members) {
  const values = (key) => members.map((step) => step[key]).filter(Boolean);
  const total = (key) => [key, values(key).reduce((sum, value) => sum + value, 0)];
  const [placed, ended] = [values("placed_ms"), values("ended_ms")];
  return {
    name,
    members,
    ...Object.fromEntries(["size", "succeeded", "failed", "not_run", "skipped", "live"].map(total)),
    tolerated: members.every((step) => step.tolerated || !step.failed),
    placed_ms: placed.length ? Math.min(...placed) : null,
    ended_ms: ended.length === members.length ? Math.max(...ended) : null,
  };
}

/** Moves the steps of each group below a row for it, and omits those of the `closed` groups. */
function withGroups(steps, closed) {
  return [...Map.groupBy(steps, (step) => step.group ?? step).values()].flatMap((members) => {
    const { group } = members[0];
    return group ? [groupRow(group, members), ...(closed.includes(group) ? [] : members)] : members;
  });
}

function GroupName({ name, closed }) {
  const isOpen = !closed.includes(name);
  const toggled = isOpen ? [...closed, name] : closed.filter((other) => other !== name);
  const toggle = () => navigate(withQuery({ closed: toggled.join(",") }), { replace: true });
  return html`<button class="link disclosure" aria-expanded=${isOpen} onClick=${toggle}><b>${name}</b></button>`;
}

function Name({ row, open }) {
  if (isTask(row)) {
    return html`<a class=${row.array ? "item" : null} title=${row.value && `${taskName(row)}, index ${row.index}`}
      href=${taskLink(row.name, row.array && row.index)}>${taskName(row)}</a>`;
  }
  if (!row.array || !row.size || !row.ready_ms) return html`<a href=${taskLink(row.name)}>${row.name}</a>`;
  const toggle = () => navigate(withQuery({ open: open !== row.name && row.name }), { replace: true });
  return html`<button class="link disclosure" aria-expanded=${open === row.name} onClick=${toggle}>
    ${row.name} <span class="dim">× ${number(row.size)}</span>
  </button>`;
}

function rowState(row, tolerated) {
  if (row.members) return groupState(row.members);
  if (!isTask(row)) return shownState(row);
  if (tolerated.has(row.name) && tone(taskState(row)) === "bad") return "tolerated";
  return row.state === "waiting" && row.attempts.at(-1)?.preemption ? "preempted" : taskState(row);
}

function nodeOrCounts(row) {
  if (isTask(row)) {
    const node = row.attempts.at(-1)?.node;
    return node ? html`<span title=${node}>${node}</span>` : "–";
  }
  if (!(row.array || row.members) || !row.placed_ms) return "–";
  return html`<span class="dim">${number(row.succeeded)} of ${number(row.size)}<span class="wide-only"> succeeded</span></span>`;
}

/** A row per step, followed by the tasks of the `open` array and by the first `failures` of the others. */
function Steps({ run, failures, open, closed, ...table }) {
  const range = useVirtualRows(DENSE_ROW_PX);
  const [first, last] = range;
  const parts = ["runs", run.id, "tasks"];
  const steps = withGroups(run.steps, closed);
  const position = steps.findIndex((step) => step.array && step.name === open);
  const rowsAboveMax = position + 1 + failures.length;
  const shown = new Set(steps.slice(0, last));
  const lastShown = run.steps.findLastIndex((step) => shown.has(step));
  const singles = usePages(parts, { skip_arrays: true }, 0, Math.max(last, lastShown + 1));
  const array = usePages(parts, position >= 0 && { task: open, failures_first: true }, first - rowsAboveMax, last);
  // Control tasks have no attempts, so their steps stand in for them.
  const byName = new Map(singles.items?.filter((task) => !isControlTask(task)).map((task) => [task.name, task]));
  const failed = Map.groupBy(failures, (task) => task.name);
  const items = steps.flatMap((step) => {
    if (step.members) return [step];
    if (!step.array) return [byName.get(step.name) ?? step];
    return [step, ...((step.name === open && array.items) || (failed.get(step.name) ?? []).slice(0, FAILURES_SHOWN))];
  });
  return html`<${VirtualTable} ...${table} items=${items} range=${range} hasMore=${array.hasMore} error=${array.error} />`;
}

/** @param {Props<{ run: Schemas["RunView"] }>} props */
export function Timeline({ run, failures, from, selected, query }) {
  const { only, open } = query;
  const closed = query.closed?.split(",") ?? [];
  const now = useNow(!run.ended_ms);
  const until = run.ended_ms ?? now;
  const elapsed = (row) => {
    const last = isTask(row) ? row.attempts.at(-1) : { started_ms: row.placed_ms, ended_ms: row.ended_ms };
    return last?.started_ms ? duration((last.ended_ms ?? until) - last.started_ms) : "–";
  };
  const tolerated = new Set(run.steps.filter((step) => step.tolerated).map((step) => step.name));
  const ticks = [1, 2, 3, 4].map((quarter) => html`<span>${duration(((until - from) * quarter) / 4)}</span>`);
  const grouped = new Set(run.steps.filter((step) => step.group && !only).map((step) => step.name));
  const name = (row) => {
    if (row.members) return html`<${GroupName} name=${row.name} closed=${closed} />`;
    const link = html`<${Name} row=${row} open=${open} />`;
    return grouped.has(row.name) ? html`<div class="member">${link}</div>` : link;
  };
  const columns = [
    { name: "Task", width: "26%", cell: name },
    { name: "State", width: "var(--state-width, 10rem)", cell: (row) => html`<${State} of=${rowState(row, tolerated)} />` },
    { name: "Node", width: "var(--node-width, 12rem)", cell: nodeOrCounts },
    { name: "Duration", width: "var(--duration-width, 6rem)", cell: elapsed },
    {
      head: html`<span class="axis">${ticks}</span>`,
      cell: (row) =>
        isTask(row)
          ? html`<${Track} task=${row} from=${from} until=${until} />`
          : html`<${StepTrack} step=${row} from=${from} until=${until} />`,
    },
  ];
  const isSelected = (row) => row.name === selected.task && (!row.array || row.index === selected.index);
  const table = { label: "Tasks", dense: true, columns, isSelected };
  if (!only) return html`<${Steps} ...${table} run=${run} failures=${failures} open=${open} closed=${closed} />`;
  return html`<${PagedTable} ...${table} parts=${["runs", run.id, "tasks"]} empty="No tasks in this state."
    query=${{ failed_only: only === "failed", states: only === "running" && "starting,running,stopping" }} />`;
}
