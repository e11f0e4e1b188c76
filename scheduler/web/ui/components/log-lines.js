// Splits log chunks into lines. Memory usage is bounded regardless of what a task prints.

import { bytes } from "../format.js";
import { toPlainText } from "./terminal.js";

export const LINES_MAX = 20_000;
/** Longer lines wrap to the next row. */
const LINE_CHARS_MAX = 2_000;
/** Bytes loaded before the target offset. Smaller than `EXCERPT_LINES`, so an excerpt always reaches its target. */
export const EXCERPT_LEAD_BYTES = 1_500;
const EXCERPT_LINES = 2_000;

/** Among lines with the same timestamp, stderr sorts last. */
const rank = (line) => Number(line.stream === "stderr");

const LEVELS = ["debug", "info", "warning", "error"];
const ALIASES = { trace: "debug", warn: "warning", critical: "error", fatal: "error" };
const NAMES = [...LEVELS, ...Object.keys(ALIASES)].join("|");
/** A level in capitals among the first words, as most libraries print it, or a field of JSON or logfmt. */
const LEVEL_WORD = new RegExp(`^.{0,60}?\\b(${NAMES.toUpperCase()})\\b(?!=)`);
const LEVEL_FIELD = new RegExp(`\\b(?:level|levelname|severity)"?[=:] ?"?(${NAMES})\\b`, "i");
/** The format of Python's `warnings` module. */
const PYTHON_WARNING = /^\S+:\d+: \w*(Warning): /;

/**
 * Sets the level of a line. Indented lines continue a record, and so does the exception that ends a traceback. On stderr,
 * a warning or error lasts until the next record, so that a filter never hides a part of its message.
 */
function classify(line, previous) {
  const text = toPlainText(line.text);
  const isIndented = /^\s/.test(text);
  const startsTraceback = text.includes("Traceback (most recent call last):");
  line.inTraceback = startsTraceback || (isIndented && previous?.inTraceback);
  const name = (text.match(LEVEL_FIELD) ?? text.match(PYTHON_WARNING) ?? text.match(LEVEL_WORD))?.[1].toLowerCase();
  const followsProblem = line.stream === "stderr" && previous && hasLevel(previous, "warning");
  const continues = isIndented || followsProblem || previous?.text.length >= LINE_CHARS_MAX;
  if (startsTraceback || previous?.inTraceback) line.level = "error";
  else line.level = ALIASES[name] ?? name ?? (continues ? previous?.level : undefined);
}

/** Returns true if a line has at least this level. Plain output counts as `info`. */
export const hasLevel = (line, level) => LEVELS.indexOf(line.level ?? "info") >= LEVELS.indexOf(level);

export class LogLines {
  /** Each is `{ stream, ms, text, level }`. */
  lines = [];
  /** True if earlier lines were omitted. */
  truncated = false;
  /** Per stream: the unterminated line, the line before it, and the latest timestamp. */
  #streams = {};

  add({ stream, offset, text, written_ms, gap_bytes }) {
    this.truncated ||= !this.#streams[stream] && offset > 0;
    const state = (this.#streams[stream] ??= { open: null, ms: 0 });
    // Keep timestamps monotonic per stream, so that sorting preserves the stream's order.
    state.ms = Math.max(state.ms, written_ms ?? 0);
    if (gap_bytes) state.open = null;
    const added = gap_bytes ? `[${bytes(gap_bytes)} no longer available]\n` : (text ?? "");
    for (const [part] of added.matchAll(new RegExp(`[^\n]{1,${LINE_CHARS_MAX}}\n?|\n`, "gu"))) {
      if (!state.open) this.lines.push((state.open = { stream, ms: state.ms, text: "" }));
      state.open.text += part.replace("\n", "");
      classify(state.open, state.previous);
      if (part.endsWith("\n") || state.open.text.length >= LINE_CHARS_MAX) {
        state.previous = state.open;
        state.open = null;
      }
    }
    this.lines.sort((a, b) => a.ms - b.ms || rank(a) - rank(b));
    this.truncated ||= this.lines.length > LINES_MAX;
    this.lines.splice(0, this.lines.length - LINES_MAX);
  }
}

/** The lines of one stream around byte offset `at`. Accepts chunks from shortly before that offset until it is full. */
export class Excerpt extends LogLines {
  /** The line that contains the offset, once received. */
  marked = null;
  #at;

  constructor(at) {
    super();
    this.#at = at;
  }

  get isFull() {
    return this.lines.length >= EXCERPT_LINES;
  }

  add(chunk) {
    if (!chunk.text) return super.add(chunk);
    let { offset } = chunk;
    for (const [text] of chunk.text.matchAll(/[^\n]+\n?|\n/g)) {
      if (this.isFull) return;
      super.add({ ...chunk, offset, text });
      // A replacement character usually stands for one invalid UTF-8 byte.
      const end = offset + new TextEncoder().encode(text.replaceAll("\ufffd", "?")).length;
      if (offset <= this.#at && this.#at < end) this.marked = this.lines.at(-1);
      offset = end;
    }
  }
}
