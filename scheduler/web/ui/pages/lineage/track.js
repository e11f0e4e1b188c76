// The windows of one job over time. Click or use the keyboard to trace a window.

import { percent } from "../../components/basics.js";
import { number, plural } from "../../format.js";
import { navigate, withQuery } from "../../router.js";
import { html } from "../../ui.js";
import { drawnRange, extent, fraction, isTable, length, overlaps, rangeName, toQuery, windowAt } from "./axis.js";
import { jobOf, windowTone } from "./merge.js";

export const [LANE_PX, BAR_PX] = [64, 20];
/** Narrower windows cannot be selected with a pointer. */
const WINDOW_PX_MIN = 3;
/** The windows of a group are drawn separately if each covers at least this fraction of the range. */
const CELL_FRACTION_MIN = 0.005;

function position(bounds, range) {
  const [from, until] = [Math.max(bounds.from_ms, range.from_ms), Math.min(bounds.until_ms, range.until_ms)];
  return {
    left: percent(fraction(range, from), 1),
    width: percent(until - from, length(range)),
    height: `${BAR_PX}px`,
  };
}

function Group({ windows, range }) {
  const [{ state, depth }, bounds] = [windows[0], extent(windows.map((window) => window.range))];
  if (!overlaps(bounds, range)) return null;
  const inner = length(windows[0].range) >= CELL_FRACTION_MIN * length(range) ? windows.slice(1) : [];
  const starts = inner
    .map((window) => fraction(range, window.range.from_ms))
    .filter((offset) => offset > 0 && offset < 1);
  return html`<span class="window ${state} ${windowTone(state)} ${depth ? "" : "selected"}"
      style=${position(bounds, range)} title="${rangeName(windows)}: ${state}" />
    ${starts.map((offset) => html`<i style=${{ left: percent(offset, 1), height: `${BAR_PX - 4}px` }} />`)}`;
}

export function Track({ lane, groups, range }) {
  const bars = (ranges, kind) =>
    ranges
      .map((bounds) => drawnRange(bounds, range))
      .filter((bounds) => overlaps(bounds, range))
      .map((bounds) => html`<span class=${kind} style=${position(bounds, range)} title="${bounds.window}: ${kind}" />`);
  const marks = html`${bars(lane.materialized_ranges, "materialized")}${bars(lane.stale_ranges, "stale")}
    ${groups.map((windows) => html`<${Group} windows=${windows} range=${range} />`)}`;
  if (!lane.size) return html`<div class="windows">${marks}</div>`;

  // Keep the visible range, unless the window is outside it.
  const trace = (ms, name, options) => {
    const rangeQuery = overlaps({ from_ms: ms, until_ms: ms + 1 }, range) ? toQuery(range) : { from: "", until: "" };
    navigate(withQuery({ q: `${jobOf(lane)} ${name}`.trim(), ...rangeQuery }), options);
  };
  const onClick = ({ detail, clientX, currentTarget }) => {
    if (!detail) {
      const newest = lane.materialized_ranges.findLast((bounds) => overlaps(bounds, range)) ?? range;
      const ms = groups[0]?.[0].range.from_ms ?? Math.min(newest.until_ms, range.until_ms) - 1;
      return trace(ms, windowAt(lane, ms));
    }
    const { left, width } = currentTarget.getBoundingClientRect();
    const [ms, minMs] = [
      range.from_ms + ((clientX - left) / width) * length(range),
      (WINDOW_PX_MIN / width) * length(range),
    ];
    trace(ms, windowAt(lane, ms, minMs));
  };
  const onKeyDown = (event) => {
    const selected = groups.flat().filter((window) => window.depth === 0);
    if (!selected.length || isTable(lane) || event.altKey || event.metaKey) return;
    const ms = { ArrowLeft: selected[0].range.from_ms - 1, ArrowRight: selected.at(-1).range.until_ms }[event.key];
    if (ms === undefined) return;
    event.preventDefault();
    trace(ms, windowAt(lane, ms), { replace: true });
  };
  const counts = `${plural(lane.materialized, isTable(lane) ? "table" : "window")} materialized, ${number(lane.stale)} stale`;
  const label = `Trace ${jobOf(lane)}: ${counts}`;
  return html`<button class="windows" aria-label=${label} onClick=${onClick} onKeyDown=${onKeyDown}>${marks}</button>`;
}
