// The grid of runs by tasks, newest run on the right. Only the rows near the viewport are rendered.

import { Empty, percent } from "../../components/basics.js";
import { useVirtualRows } from "../../components/table.js";
import { clock, day, duration, runCause, runStart, timestamp, tone } from "../../format.js";
import { useNow } from "../../live/hooks.js";
import { runLink } from "../../router.js";
import { html, useLayoutEffect, useMemo, useRef } from "../../ui.js";

const ROW_PX = 26;
const VISIBLE_ROWS = 18;
/** Above this many runs, cells are too narrow for symbols. */
const WIDE_COLUMNS_MAX = 50;
/** See `GridColumn.states` in the API. */
const STATES = {
  s: "succeeded",
  f: "failed",
  t: "tolerated",
  u: "upstream_failed",
  r: "running",
  w: "waiting",
  p: "pending",
  k: "skipped",
  c: "cancelled",
};
const CELLS = Object.fromEntries(
  Object.entries(STATES).map(([code, state]) => [
    code,
    { label: state.replace("_", " "), kind: `cell ${tone(state)} ${state}` },
  ]),
);
const ARROWS = { ArrowLeft: [0, -1], ArrowRight: [0, 1], ArrowUp: [-1, 0], ArrowDown: [1, 0] };

export const failuresOf = (grid, row) => grid.columns.filter(({ states }) => ["f", "t"].includes(states[row])).length;

function Bars({ columns }) {
  const now = useNow(columns.some(({ run }) => !run.ended_ms));
  const elapsed = ({ run }) => (run.ended_ms ?? now) - runStart(run);
  const longest = Math.max(...columns.map(elapsed));
  const every = columns.length > WIDE_COLUMNS_MAX ? 12 : 5;
  const isDaily = new Set(columns.map(({ run }) => day(run.logical_date_ms))).size > columns.length / every + 1;
  const label = (ms) => day(ms).slice(5) + (isDaily ? "" : ` ${clock(ms).slice(0, 5)}`);
  const bar = (column, index) => {
    const { run, href, date } = column;
    const details = [run.status, duration(elapsed(column)), runCause(run), `version ${run.version}`];
    const text = `Run of ${date}: ${details.join(", ")}${run.compacted ? ", task details expired" : ""}`;
    const fromEnd = columns.length - 1 - index;
    return html`<a href=${href} title=${text} tabindex=${fromEnd ? -1 : 0}
      class=${index > 0 && columns[index - 1].run.version !== run.version ? "new-version" : null}
      data-date=${index % every === 0 && (index === 0 || fromEnd >= every - 2) ? label(run.logical_date_ms) : null}>
      <span class=${tone(run.status)} style=${{ height: percent(elapsed(column), longest) }} />
    </a>`;
  };
  return html`<div class="grid-row bars">
    <div class="name"><small>Run duration</small><small>${duration(longest)}</small></div>${columns.map(bar)}
  </div>`;
}

function cell({ run, href, date, states, durations_ms }, task, row) {
  const state = CELLS[states[row]];
  if (!state) return html`<span class=${run.compacted ? `cell expired ${tone(run.status)}` : null} />`;
  const took = durations_ms[row] ? `, ${duration(durations_ms[row])}` : "";
  return html`<a class=${state.kind} href="${href}?task=${task}" tabindex="-1"
    title="${task}, ${date}: ${state.label}${took}" />`;
}

function Row({ grid, columns, row }) {
  const render = () => {
    const [task, failures] = [grid.tasks[row], failuresOf(grid, row)];
    return html`<div class="grid-row" role="group" aria-label=${task}>
      <div class="name">
        <span title=${task}>${task}</span>${failures > 0 && html`<small class="bad">${failures} failed</small>`}
      </div>
      ${columns.map((column) => cell(column, task, row))}
    </div>`;
  };
  return useMemo(render, [grid, row]);
}

/** Moves the focus to the next link in the direction of an arrow key. */
function moveFocus(event) {
  const [down, right] = ARROWS[event.key] ?? [];
  if (down === undefined || event.altKey || event.metaKey || !event.target.matches("a")) return;
  event.preventDefault();
  const rows = [...event.currentTarget.querySelectorAll(".grid-row")];
  let target = event.target;
  let [y, x] = [rows.indexOf(target.parentNode), [...target.parentNode.children].indexOf(target)];
  do target = rows[(y += down)]?.children[(x += right)];
  while (target && !target.matches("a"));
  target?.focus();
}

export function Grid({ grid, rows }) {
  const box = useRef(null);
  const [first, last, onScroll] = useVirtualRows(ROW_PX, VISIBLE_ROWS);
  const annotate = (column) => ({
    ...column,
    href: runLink(column.run.id),
    date: timestamp(column.run.logical_date_ms),
  });
  const columns = useMemo(() => grid.columns.toReversed().map(annotate), [grid]);
  useLayoutEffect(() => void (box.current.scrollLeft = box.current.scrollWidth), [columns.length]);
  const used = Object.keys(CELLS).filter((code) => columns.some(({ states }) => states.includes(code)));
  return html`
    <div class="grid ${columns.length > WIDE_COLUMNS_MAX ? "narrow" : ""}" ref=${box} role="group"
      aria-label="Runs by tasks" onScroll=${onScroll} onKeyDown=${moveFocus}
      style=${{ "--columns": String(columns.length), "--row": `${ROW_PX}px`, "--rows": String(VISIBLE_ROWS) }}>
      <${Bars} columns=${columns} />
      <div style=${{ height: `${rows.length * ROW_PX}px`, paddingTop: `${first * ROW_PX}px` }}>
        ${rows.slice(first, last).map((row) => html`<${Row} key=${row} grid=${grid} columns=${columns} row=${row} />`)}
      </div>
    </div>
    ${!rows.length && html`<${Empty} text="No matching tasks." />`}
    <p class="footer legend grid-legend">
      ${used.map((code) => html`<small><span class=${CELLS[code].kind} />${CELLS[code].label}</small>`)}
      ${columns.some(({ run }) => run.compacted) && html`<small><span class="cell expired idle" />task details expired</small>`}
      <small class="tools">Click a cell for its log. A dashed line marks another version of the job.</small>
    </p>`;
}
