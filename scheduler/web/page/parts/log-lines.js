// Makes lines of the pieces of a log. Memory is bounded, whatever a task prints.

import { bytes } from "../words.js";

export const LINES_MAX = 20_000;
/** A longer line goes on in the next row. */
const LINE_CHARS_MAX = 2_000;
/** An excerpt begins so many bytes before its line. It has more lines than that, so it always reaches the line. */
export const EXCERPT_LEAD_BYTES = 1_500;
const EXCERPT_LINES = 2_000;

/** Of lines with the same time, those of stderr come last. */
const rank = (line) => Number(line.stream === "stderr");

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
    this.lines.sort((one, other) => one.ms - other.ms || rank(one) - rank(other));
    this.cut ||= this.lines.length > LINES_MAX;
    this.lines.splice(0, this.lines.length - LINES_MAX);
  }
}

/** The lines of one stream around the byte `at`. It takes pieces from a little before that byte on, until it is full. */
export class Excerpt extends LogLines {
  /** The line with that byte, once it has come. */
  marked = null;
  #at;

  constructor(at) {
    super();
    this.#at = at;
  }

  get isFull() {
    return this.lines.length >= EXCERPT_LINES;
  }

  add(piece) {
    if (!piece.text) return super.add(piece);
    let { offset } = piece;
    for (const [text] of piece.text.matchAll(/[^\n]+\n?|\n/g)) {
      if (this.isFull) return;
      super.add({ ...piece, offset, text });
      // The replacement character mostly stands for one byte that is not UTF-8.
      const end = offset + new TextEncoder().encode(text.replaceAll("\ufffd", "?")).length;
      if (offset <= this.#at && this.#at < end) this.marked = this.lines.at(-1);
      offset = end;
    }
  }
}
