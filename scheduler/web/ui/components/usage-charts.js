// CPU and memory over time, for a task, a node or a tenant.

import { api } from "../api.js";
import { duration } from "../format.js";
import { useLive } from "../live/hooks.js";
import { html } from "../ui.js";
import { Loaded, SegmentedControl } from "./basics.js";
import { COLORS, Chart, UNITS } from "./chart.js";

const PERIOD_MS = { day: 86_400_000, week: 7 * 86_400_000 };
/** A line is interrupted where this many samples are missing. */
const GAP_INTERVALS = 3;

export function UsageCharts({ history: { samples, interval_ms }, limitLabel = "Limit" }) {
  const points = samples.flatMap((sample, index) =>
    sample.time_ms - samples[index - 1]?.time_ms > GAP_INTERVALS * interval_ms
      ? [{ time_ms: sample.time_ms - interval_ms }, sample]
      : [sample],
  );
  const chart = (resource, title, unit) => {
    const values = (field) => points.map((point) => point[resource]?.[field] ?? null);
    const series = [
      { label: "Measured", color: COLORS.blue, style: "area", values: values("measured") },
      { label: "Requested", color: COLORS.purple, style: "steps", values: values("requested") },
      { label: "Guarantee", color: COLORS.green, style: "threshold", values: values("guarantee") },
      { label: limitLabel, color: COLORS.red, style: "threshold", values: values("limit") },
    ];
    return html`<${Chart} title=${title} note="${unit}highest sample per ${duration(interval_ms)}" series=${series}
      times=${points.map((point) => point.time_ms)} unit=${UNITS[resource]} empty="No samples." />`;
  };
  return html`<div class="columns charts">${chart("cpu", "CPU", "cores, ")}${chart("memory", "Memory", "")}</div>`;
}

export const PeriodFilter = ({ value }) =>
  html`<${SegmentedControl} name="period" value=${value} choices=${{ "": "Hour", day: "Day", week: "Week" }} />`;

/** The live charts of the node or tenant at the API path `parts`. */
export function UsageHistory({ parts, period, limitLabel }) {
  const live = useLive(api([...parts, "usage"], { period_ms: PERIOD_MS[period] }));
  return html`<${Loaded} from=${live}>
    ${(history) => html`<${UsageCharts} key=${parts + period} history=${history} limitLabel=${limitLabel} />`}
  <//>`;
}
