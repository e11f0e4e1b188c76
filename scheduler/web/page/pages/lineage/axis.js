// The time that the lanes show, and the names of windows. A range is `{ from_ms, until_ms }`, as a span of the API is.

const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

/** The sizes of windows, each with about its length, and with how much of an ISO time names a window. */
const SIZES = [
  { word: "minute", ms: MINUTE, letters: 16 },
  { word: "hour", ms: HOUR, letters: 13 },
  { word: "day", ms: DAY, letters: 10 },
  { word: "month", ms: 31 * DAY, letters: 7 },
];
/** Without a range and a trace, the finest lane has at most so many windows. */
const FITTED_MAX = 744;
const TICKS_MAX = 9;
const STEPS = [1, 5, 15, 30, 60, 180, 360, 720].map((minutes) => minutes * MINUTE);
const DAY_STEPS = [1, 2, 4, 7, 14].map((days) => days * DAY);

export const PRESETS = { "6 h": 6 * HOUR, "2 days": 2 * DAY, "7 days": 7 * DAY, "30 days": 30 * DAY, "1 year": 365 * DAY };

const iso = (ms) => new Date(ms).toISOString();
const sizeOf = (stage) => SIZES.find(({ word }) => stage.size.startsWith(word)) ?? SIZES[0];
const dated = (ms, parts) => new Date(ms).toLocaleDateString("en", { timeZone: "UTC", ...parts });

export const length = (range) => range.until_ms - range.from_ms;
export const share = (range, ms) => (ms - range.from_ms) / length(range);
export const overlaps = (one, other) => one.from_ms < other.until_ms && other.from_ms < one.until_ms;
export const moved = ({ from_ms, until_ms }, ms) => ({ from_ms: from_ms + ms, until_ms: until_ms + ms });
export const around = (middle, ms) => moved({ from_ms: 0, until_ms: ms }, middle - ms / 2);
export const extent = (spans) =>
  spans.reduce((all, { from_ms, until_ms }) => ({
    from_ms: Math.min(all.from_ms, from_ms),
    until_ms: Math.max(all.until_ms, until_ms),
  }));

export const toQuery = (range) => ({ from: iso(range.from_ms).slice(0, 16), until: iso(range.until_ms).slice(0, 16) });

export function fromQuery({ from, until }) {
  const range = { from_ms: Date.parse(`${from}Z`), until_ms: Date.parse(`${until}Z`) };
  return length(range) > 0 ? range : null;
}

function padded(range, part) {
  const margin = Math.ceil((length(range) * part) / MINUTE) * MINUTE;
  return { from_ms: range.from_ms - margin, until_ms: range.until_ms + margin };
}

/** The range around a trace, or else that of the newest windows. */
export function fitted(stages, windows, now) {
  if (windows.length) return padded(extent(windows.map((window) => window.span)), 0.25);
  const spans = stages.flatMap((stage) => stage.made_spans);
  const { from_ms, until_ms } = spans.length ? extent(spans) : moved({ from_ms: -DAY, until_ms: 0 }, now - (now % HOUR));
  const longest = FITTED_MAX * Math.min(...stages.map((stage) => sizeOf(stage).ms));
  return padded({ from_ms: Math.max(from_ms, until_ms - longest), until_ms }, 0.03);
}

/** The name of a job's window at an instant. If that is shorter than `ms_min`, it names the hour, day or month. */
export function windowAt(stage, ms, ms_min = 0) {
  const own = sizeOf(stage);
  const { letters } = SIZES.find((size) => size.ms >= Math.max(own.ms, ms_min)) ?? SIZES.at(-1);
  const timeZone = stage.size.split(" in ")[1];
  // Swedish dates are those of ISO.
  return (timeZone ? new Date(ms).toLocaleDateString("sv", { timeZone }) : iso(ms)).slice(0, letters);
}

/** One name for the windows from the first to the last of these. */
export const nameOf = (windows) =>
  [...new Set([windows[0].span.window, windows.at(-1).span.window])].join("..");

/** Round instants within a range, as `{ ms, label }`. */
export function ticks(range) {
  const step = [...STEPS, ...DAY_STEPS].find((step) => length(range) / step <= TICKS_MAX);
  if (!step) return monthTicks(range);
  const found = [];
  for (let ms = Math.ceil(range.from_ms / step) * step; ms < range.until_ms; ms += step) {
    found.push({ ms, label: ms % DAY ? iso(ms).slice(11, 16) : dated(ms, { month: "short", day: "numeric" }) });
  }
  return found;
}

function monthTicks(range) {
  const [step, first] = [Math.ceil(length(range) / (30 * DAY) / TICKS_MAX), new Date(range.from_ms)];
  const start = (at) => Date.UTC(first.getUTCFullYear(), first.getUTCMonth() + 1 + at * step);
  const starts = Array.from({ length: TICKS_MAX }, (_, at) => start(at)).filter((ms) => ms < range.until_ms);
  return starts.map((ms) => ({ ms, label: dated(ms, { month: "short", year: "numeric" }) }));
}

/** Such as `2026-03-01 to 2026-03-07, UTC`. */
export function rangeWords({ from_ms, until_ms }) {
  return `${[...new Set([from_ms, until_ms - 1].map((ms) => iso(ms).slice(0, 10)))].join(" to ")}, UTC`;
}
