// Merges the windows and edges of a trace, which can number in the thousands, into a few groups and bands.

import { extent, hasTimes } from "./axis.js";

/** Above this many edges between two jobs, adjacent edges are merged into one band. */
const SEPARATE_EDGES_MAX = 48;

export const jobOf = ({ tenant, job }) => `${tenant}/${job}`;

/** Unlike a stale run, a stale window needs attention. */
export const windowTone = (state) => ({ fresh: "good", stale: "wait" })[state] ?? "idle";

/** Groups items into a map by key. */
export function groupBy(items, keyOf) {
  const lists = new Map(items.map((item) => [keyOf(item), []]));
  for (const item of items) lists.get(keyOf(item)).push(item);
  return lists;
}

const touches = (a, b) => a.from_ms <= b.until_ms && b.from_ms <= a.until_ms;

/** Groups consecutive windows that have the same job, depth and state. */
export function groupWindows(windows) {
  const found = [];
  const kind = (window) => `${jobOf(window)} ${window.depth} ${window.state}`;
  for (const window of windows) {
    const last = found.at(-1)?.at(-1);
    const follows = last && hasTimes(last.range) && last.range.until_ms === window.range.from_ms;
    if (follows && kind(last) === kind(window)) found.at(-1).push(window);
    else found.push([window]);
  }
  return found;
}

/** Returns bands as `{ producer, consumer, read, written }`: two jobs and their ranges. Merges overlapping edges. */
export function bands({ windows, edges }) {
  const single = edges.map(({ from, to }) => {
    const [input, result] = [windows[from], windows[to]];
    return { producer: jobOf(input), consumer: jobOf(result), read: input.range, written: result.range };
  });
  const between = single.filter(({ producer, consumer }) => producer !== consumer);
  return [...groupBy(between, ({ producer, consumer }) => `${producer} ${consumer}`).values()].flatMap((pair) => {
    pair.sort((a, b) => a.written.from_ms - b.written.from_ms || a.read.from_ms - b.read.from_ms);
    const merged = mergeBands(pair, (last, next) =>
      ["read", "written"].some((end) => next[end].from_ms < last[end].until_ms),
    );
    return merged.length > SEPARATE_EDGES_MAX ? mergeBands(merged, () => true) : merged;
  });
}

function mergeBands(bands, shouldMerge) {
  const found = [];
  for (const next of bands) {
    const last = found.at(-1);
    if (last && touches(last.read, next.read) && touches(last.written, next.written) && shouldMerge(last, next)) {
      Object.assign(last, { read: extent([last.read, next.read]), written: extent([last.written, next.written]) });
    } else found.push({ ...next });
  }
  return found;
}
