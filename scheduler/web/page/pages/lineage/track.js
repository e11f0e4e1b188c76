// The windows of one job over time. A click or a key traces one.

import { go, here } from "../../address.js";
import { percent } from "../../parts/basics.js";
import { html } from "../../ui.js";
import { counted, number } from "../../words.js";
import { extent, length, nameOf, overlaps, share, toQuery, windowAt } from "./axis.js";
import { jobOf, windowTone } from "./merge.js";

export const [LANE_PX, BAR_PX] = [64, 20];
/** A pointer cannot choose among windows that are narrower. */
const WINDOW_PX_MIN = 3;
/** Windows of a group are drawn apart if each has this share of the range. */
const CELL_SHARE_MIN = 0.005;

function place(span, range) {
  const [from, until] = [Math.max(span.from_ms, range.from_ms), Math.min(span.until_ms, range.until_ms)];
  return { left: percent(share(range, from), 1), width: percent(until - from, length(range)), height: `${BAR_PX}px` };
}

function Group({ windows, range }) {
  const [{ state, depth }, span] = [windows[0], extent(windows.map((window) => window.span))];
  if (!overlaps(span, range)) return null;
  const inner = length(windows[0].span) >= CELL_SHARE_MIN * length(range) ? windows.slice(1) : [];
  const starts = inner.map((window) => share(range, window.span.from_ms)).filter((at) => at > 0 && at < 1);
  return html`<span class="window ${state} ${windowTone(state)} ${depth ? "" : "asked"}" style=${place(span, range)}
      title="${nameOf(windows)}: ${state}" />
    ${starts.map((at) => html`<i style=${{ left: percent(at, 1), height: `${BAR_PX - 4}px` }} />`)}`;
}

export function Track({ lane, groups, range }) {
  const bars = (spans, kind) =>
    spans
      .filter((span) => overlaps(span, range))
      .map((span) => html`<span class=${kind} style=${place(span, range)} title="${span.window}: ${kind}" />`);
  const marks = html`${bars(lane.made_spans, "made")}${bars(lane.stale_spans, "stale")}
    ${groups.map((windows) => html`<${Group} windows=${windows} range=${range} />`)}`;
  if (!lane.size) return html`<div class="windows">${marks}</div>`;

  // The picture stays where it is, unless the window is outside of it.
  const trace = (ms, name, options) => {
    const kept = overlaps({ from_ms: ms, until_ms: ms + 1 }, range) ? toQuery(range) : { from: "", until: "" };
    go(here({ q: `${jobOf(lane)} ${name}`, ...kept }), options);
  };
  const onClick = ({ detail, clientX, currentTarget }) => {
    if (!detail) {
      const newest = lane.made_spans.findLast((span) => overlaps(span, range)) ?? range;
      const ms = groups[0]?.[0].span.from_ms ?? Math.min(newest.until_ms, range.until_ms) - 1;
      return trace(ms, windowAt(lane, ms));
    }
    const { left, width } = currentTarget.getBoundingClientRect();
    const [ms, ms_min] = [range.from_ms + ((clientX - left) / width) * length(range), (WINDOW_PX_MIN / width) * length(range)];
    trace(ms, windowAt(lane, ms, ms_min));
  };
  const onKeyDown = (event) => {
    const asked = groups.flat().filter((window) => window.depth === 0);
    if (!asked.length || event.altKey || event.metaKey) return;
    const ms = { ArrowLeft: asked[0].span.from_ms - 1, ArrowRight: asked.at(-1).span.until_ms }[event.key];
    if (ms === undefined) return;
    event.preventDefault();
    trace(ms, windowAt(lane, ms), { replace: true });
  };
  const label = `Trace ${jobOf(lane)}: ${counted(lane.made, "window")} made, ${number(lane.stale)} stale`;
  return html`<button class="windows" aria-label=${label} onClick=${onClick} onKeyDown=${onKeyDown}>${marks}</button>`;
}
