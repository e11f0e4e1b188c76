// The time axis of the lanes, and window names. A range is `{ from_ms, until_ms }`, as in the API.

const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

/** Window sizes, with their approximate duration and the length of the ISO 8601 prefix that names a window. */
const SIZES = [
  { unit: "minute", ms: MINUTE, prefixLength: 16 },
  { unit: "hour", ms: HOUR, prefixLength: 13 },
  { unit: "day", ms: DAY, prefixLength: 10 },
  { unit: "month", ms: 31 * DAY, prefixLength: 7 },
];
/** Maximum number of windows in the finest lane, when there is no explicit range or trace. */
const FITTED_MAX = 744;
const TICKS_MAX = 9;
const STEPS = [1, 5, 15, 30, 60, 180, 360, 720].map((minutes) => minutes * MINUTE);
const DAY_STEPS = [1, 2, 4, 7, 14].map((days) => days * DAY);

export const PRESETS = {
  "6 h": 6 * HOUR,
  "2 days": 2 * DAY,
  "7 days": 7 * DAY,
  "30 days": 30 * DAY,
  "1 year": 365 * DAY,
};

const iso = (ms) => new Date(ms).toISOString();
const sizeOf = (dataset) => SIZES.find(({ unit }) => dataset.size.startsWith(unit)) ?? SIZES[0];
const formatDate = (ms, parts) => new Date(ms).toLocaleDateString("en", { timeZone: "UTC", ...parts });

/** A table has no time windows. Its one range has no times, and is drawn across whatever time is visible. */
export const isTable = (dataset) => dataset.size === "none";
export const hasTimes = (range) => Number.isFinite(range.from_ms);
export const drawnRange = (bounds, visible) => (hasTimes(bounds) ? bounds : { ...visible, window: "table" });

export const length = (range) => range.until_ms - range.from_ms;
export const fraction = (range, ms) => (ms - range.from_ms) / length(range);
export const overlaps = (a, b) => a.from_ms < b.until_ms && b.from_ms < a.until_ms;
export const shiftRange = ({ from_ms, until_ms }, ms) => ({ from_ms: from_ms + ms, until_ms: until_ms + ms });
export const centeredRange = (middle, ms) => shiftRange({ from_ms: 0, until_ms: ms }, middle - ms / 2);
export const extent = (ranges) =>
  ranges.reduce((all, { from_ms, until_ms }) => ({
    from_ms: Math.min(all.from_ms, from_ms),
    until_ms: Math.max(all.until_ms, until_ms),
  }));

export const toQuery = (range) => ({ from: iso(range.from_ms).slice(0, 16), until: iso(range.until_ms).slice(0, 16) });

export function fromQuery({ from, until }) {
  const range = { from_ms: Date.parse(`${from}Z`), until_ms: Date.parse(`${until}Z`) };
  return length(range) > 0 ? range : null;
}

function padRange(range, part) {
  const margin = Math.ceil((length(range) * part) / MINUTE) * MINUTE;
  return { from_ms: range.from_ms - margin, until_ms: range.until_ms + margin };
}

/** Returns the range around a trace, or around the latest windows. */
export function fitRange(datasets, windows, now) {
  const traced = windows.map((window) => window.range).filter(hasTimes);
  if (traced.length) return padRange(extent(traced), 0.25);
  const windowed = datasets.filter((dataset) => !isTable(dataset));
  const ranges = windowed.flatMap((dataset) => dataset.materialized_ranges);
  const { from_ms, until_ms } = ranges.length
    ? extent(ranges)
    : shiftRange({ from_ms: -DAY, until_ms: 0 }, now - (now % HOUR));
  const longest = FITTED_MAX * Math.min(...windowed.map((dataset) => sizeOf(dataset).ms));
  return padRange({ from_ms: Math.max(from_ms, until_ms - longest), until_ms }, 0.03);
}

/** Names a job's window at time `ms`. If that is shorter than `ms_min`, names the enclosing hour, day or month. */
export function windowAt(dataset, ms, minMs = 0) {
  if (isTable(dataset)) return "";
  const windowSize = sizeOf(dataset);
  const { prefixLength } = SIZES.find((size) => size.ms >= Math.max(windowSize.ms, minMs)) ?? SIZES.at(-1);
  const timeZone = dataset.size.split(" in ")[1];
  // The Swedish locale formats dates as ISO 8601.
  return (timeZone ? new Date(ms).toLocaleDateString("sv", { timeZone }) : iso(ms)).slice(0, prefixLength);
}

/** Returns the name of the range from the first to the last of `windows`. Empty for a table, which needs none. */
export const rangeName = (windows) =>
  hasTimes(windows[0].range) ? [...new Set([windows[0].range.window, windows.at(-1).range.window])].join("..") : "";

/** Returns round times within a range, as `{ ms, label }`. */
export function ticks(range) {
  const step = [...STEPS, ...DAY_STEPS].find((step) => length(range) / step <= TICKS_MAX);
  if (!step) return monthTicks(range);
  const result = [];
  for (let ms = Math.ceil(range.from_ms / step) * step; ms < range.until_ms; ms += step) {
    result.push({ ms, label: ms % DAY ? iso(ms).slice(11, 16) : formatDate(ms, { month: "short", day: "numeric" }) });
  }
  return result;
}

function monthTicks(range) {
  const [step, first] = [Math.ceil(length(range) / (30 * DAY) / TICKS_MAX), new Date(range.from_ms)];
  const start = (index) => Date.UTC(first.getUTCFullYear(), first.getUTCMonth() + 1 + index * step);
  const starts = Array.from({ length: TICKS_MAX }, (_, index) => start(index)).filter((ms) => ms < range.until_ms);
  return starts.map((ms) => ({ ms, label: formatDate(ms, { month: "short", year: "numeric" }) }));
}

/** Formats a range, such as `2026-03-01 to 2026-03-07, UTC`. */
export function rangeLabel({ from_ms, until_ms }) {
  return `${[...new Set([from_ms, until_ms - 1].map((ms) => iso(ms).slice(0, 10)))].join(" to ")}, UTC`;
}
