// Time series charts, drawn by uPlot.

import { bytes, clock, day, duration, number, timestamp } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../ui.js";
import uPlot from "../vendor/uplot.js";

const HEIGHT = 200;
const FONT = "11px Inter, system-ui, sans-serif";
const DAY_MS = 86_400_000;
const DARK = matchMedia("(prefers-color-scheme: dark)");

export const COLORS = { blue: "#3b82ec", green: "#34a86b", red: "#e0483f", amber: "#dfa220", purple: "#9468e0" };
export const PALETTE = ["#3b82ec", "#17a8a0", "#9468e0", "#e8903a", "#d9629f", "#7fa832"];

const multiples = (unit, factors) => factors.map((factor) => factor * unit);

/** How to format values, and the distances between ticks that are round numbers in that format. */
export const UNITS = {
  duration: {
    format: duration,
    ticks: [
      ...[1, 2, 5, 10, 20, 50, 100, 200, 500],
      ...[1000, 60_000].flatMap((unit) => multiples(unit, [1, 2, 5, 10, 15, 30])),
      ...multiples(3_600_000, [1, 2, 6, 12, 24, 48, 168, 720, 8760]),
    ],
  },
  count: { format: number, ticks: [1, 2, 5, 10, 20, 50, 100, 200, 500], fallback: 1 },
  percent: { format: (value) => `${Math.round(value)}%`, ticks: [25], max: 105 },
  cpu: { format: (milli) => (milli > 0 && milli < 10 ? String(milli / 1000) : number(milli / 1000)), fallback: 1000 },
  memory: { format: bytes, ticks: Array.from({ length: 64 }, (_, power) => 2 ** power), fallback: 2 ** 30 },
};

const STYLES = {
  line: (color) => ({ width: 2, spanGaps: true, points: { size: 5, fill: color } }),
  area: (color) => ({ width: 2, fill: `${color}26`, points: { size: 4, fill: color } }),
  dots: (color) => ({ paths: () => null, points: { show: true, size: 7, fill: color } }),
  steps: () => ({ width: 1.5, paths: uPlot.paths.stepped({ align: 1 }), points: { size: 3 } }),
  threshold: () => ({ ...STYLES.steps(), dash: [6, 5] }),
};

function timeLabel(ms, step) {
  if (step >= DAY_MS || clock(ms) === "00:00:00") return day(ms).slice(step > 27 * DAY_MS ? 0 : 5);
  return step < 1000 && ms % 1000 ? "" : clock(ms).slice(0, step < 60_000 ? 8 : 5);
}

function options(box, series, { format, ticks, max, fallback = 10 }) {
  // A canvas cannot use CSS variables, so read the theme from the element.
  const { color, borderColor } = getComputedStyle(box);
  const axis = { stroke: color, font: FONT, ticks: { show: false }, grid: { stroke: borderColor, width: 1 } };
  // Until the pointer is over the chart, the legend shows the latest values.
  const legend = (format) => (plot, value, line, index) => {
    const shown = index === null ? plot.data[line]?.at(-1) : value;
    return shown == null ? "–" : format(shown);
  };
  return {
    ms: 1,
    width: box.clientWidth,
    height: HEIGHT,
    cursor: { y: false },
    scales: {
      x: { range: (plot, from, until) => (plot.data[0].length > 1 ? [from, until] : [from - 30_000, from + 30_000]) },
      y: { range: (_plot, _lowest, highest) => [0, max ?? (highest * 1.1 || fallback)] },
    },
    axes: [
      {
        ...axis,
        size: 28,
        space: 80,
        values: (_plot, all, _axis, _space, step) => all.map((ms) => timeLabel(ms, step)),
      },
      { ...axis, size: 64, ...(ticks && { incrs: ticks }), values: (_plot, all) => all.map(format) },
    ],
    series: [
      { label: "Time", value: legend(timestamp) },
      ...series.map(({ label, color, style }) => ({
        label,
        stroke: color,
        value: legend(format),
        ...STYLES[style](color),
      })),
    ],
  };
}

function Plot({ times, series, unit }) {
  const [box, plot] = [useRef(null), useRef(null)];
  const [isDark, setDark] = useState(DARK.matches);
  const data = [times, ...series.map(({ values }) => values)];
  useLayoutEffect(() => {
    const element = box.current;
    const chart = (plot.current = new uPlot(options(element, series, unit), data, element));
    const resize = () => chart.setSize({ width: element.clientWidth, height: HEIGHT });
    const observer = new ResizeObserver(resize);
    const onTheme = () => setDark(DARK.matches);
    observer.observe(element);
    DARK.addEventListener("change", onTheme);
    return () => {
      DARK.removeEventListener("change", onTheme);
      observer.disconnect();
      chart.destroy();
    };
  }, [isDark, series.map(({ label }) => label).join()]);
  useLayoutEffect(() => {
    const { min, max } = plot.current.scales.x;
    const [before] = plot.current.data;
    const isZoomed = min != null && (min > before[0] || max < before.at(-1));
    plot.current.setData(data, !isZoomed);
    if (isZoomed) plot.current.redraw();
  }, [data.join()]);
  return html`<div class="plot" ref=${box} />`;
}

/** `times` ascend. A series is `{ label, color, style, values }`, with a number or null for each time. */
export function Chart({ title, note, times, series, unit, empty = "No data yet." }) {
  const present = series.filter(({ values }) => values.some((value) => value !== null));
  return html`<figure class="chart" aria-label=${title}>
    <figcaption><b>${title}</b> <small>${note}</small></figcaption>
    ${present.length ? html`<${Plot} times=${times} series=${present} unit=${unit} />` : html`<p class="empty">${empty}</p>`}
  </figure>`;
}
