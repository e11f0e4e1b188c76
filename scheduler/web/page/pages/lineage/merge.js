// A trace has up to thousands of windows and edges. People see a few groups and bands.

import { extent } from "./axis.js";

/** Above so many edges between two jobs, those side by side become one band. */
const APART_MAX = 48;

export const jobOf = ({ tenant, job }) => `${tenant}/${job}`;

/** Unlike a stale run, a stale window needs attention. */
export const windowTone = (state) => ({ fresh: "good", stale: "wait" })[state] ?? "idle";

/** A map of the items with each key. */
export function byKey(items, keyOf) {
  const lists = new Map(items.map((item) => [keyOf(item), []]));
  for (const item of items) lists.get(keyOf(item)).push(item);
  return lists;
}

const touches = (one, other) => one.from_ms <= other.until_ms && other.from_ms <= one.until_ms;

/** Lists of windows that follow each other and have the same job, depth and state. */
export function groups(windows) {
  const found = [];
  const kind = (window) => `${jobOf(window)} ${window.depth} ${window.state}`;
  for (const window of windows) {
    const last = found.at(-1)?.at(-1);
    if (last && kind(last) === kind(window) && last.span.until_ms === window.span.from_ms) found.at(-1).push(window);
    else found.push([window]);
  }
  return found;
}

/** Edges as `{ producer, consumer, read, made }`: two jobs, with a span of each. Edges with a common window are one. */
export function bands({ windows, edges }) {
  const single = edges.map(({ from, to }) => {
    const [input, result] = [windows[from], windows[to]];
    return { producer: jobOf(input), consumer: jobOf(result), read: input.span, made: result.span };
  });
  const between = single.filter(({ producer, consumer }) => producer !== consumer);
  return [...byKey(between, ({ producer, consumer }) => `${producer} ${consumer}`).values()].flatMap((pair) => {
    pair.sort((one, other) => one.made.from_ms - other.made.from_ms || one.read.from_ms - other.read.from_ms);
    const sharing = joined(pair, (last, next) => ["read", "made"].some((end) => next[end].from_ms < last[end].until_ms));
    return sharing.length > APART_MAX ? joined(sharing, () => true) : sharing;
  });
}

function joined(bands, belongTogether) {
  const found = [];
  for (const next of bands) {
    const last = found.at(-1);
    if (last && touches(last.read, next.read) && touches(last.made, next.made) && belongTogether(last, next)) {
      Object.assign(last, { read: extent([last.read, next.read]), made: extent([last.made, next.made]) });
    } else found.push({ ...next });
  }
  return found;
}
