// Makes lines of the pieces of a log. Memory is bounded, whatever a task prints.

import { bytes } from "../words.js";

export const LINES_MAX = 20_000;
/** A longer line goes on in the next row. */
const LINE_CHARS_MAX = 2_000;

export class LogLines {
  /** Each is `{ stream, ms, text }`. */
  lines = [];
  /** Whether earlier lines are left out. */
  cut = false;
  /** By stream: the line that has no end yet, and the latest time. */
  #streams = {};

  add({ stream, offset, text, written_ms, gap_bytes }) {
    this.cut ||= !this.#streams[stream] && offset > 0;
    const state = (this.#streams[stream] ??= { open: null, ms: 0 });
    // The times of a stream never fall, so sorting keeps its order.
    state.ms = Math.max(state.ms, written_ms ?? 0);
    if (gap_bytes) state.open = null;
    const added = gap_bytes ? `[${bytes(gap_bytes)} are no longer kept]\n` : (text ?? "");
    for (const [part] of added.matchAll(new RegExp(`[^\n]{1,${LINE_CHARS_MAX}}\n?|\n`, "gu"))) {
      if (!state.open) this.lines.push((state.open = { stream, ms: state.ms, text: "" }));
      state.open.text += part.replace("\n", "");
      if (part.endsWith("\n") || state.open.text.length >= LINE_CHARS_MAX) state.open = null;
    }
    this.lines.sort((one, other) => one.ms - other.ms);
    this.cut ||= this.lines.length > LINES_MAX;
    this.lines.splice(0, this.lines.length - LINES_MAX);
  }
}
