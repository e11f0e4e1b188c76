// CPU and memory over time, for a task, a node, a tenant or a service. A service also has a chart of its instances.

import { api } from "../api.js";
import { duration } from "../format.js";
import { useLive } from "../live/hooks.js";
import { html } from "../ui.js";
import { Loaded, SegmentedControl } from "./basics.js";
import { COLORS, Chart, UNITS } from "./chart.js";

const PERIOD_MS = { day: 86_400_000, week: 7 * 86_400_000 };
/** A line is interrupted where this many samples are missing. */
const GAP_INTERVALS = 3;

export function UsageCharts({ history: { samples, interval_ms, current }, limitLabel = "Limit" }) {
  const points = samples.flatMap((sample, index) =>
    sample.time_ms - samples[index - 1]?.time_ms > GAP_INTERVALS * interval_ms
      ? [{ time_ms: sample.time_ms - interval_ms }, sample]
      : [sample],
  );
  const values = (group, field) => points.map((point) => point[group]?.[field] ?? null);
  const chart = (title, note, unit, series) => html`<${Chart} title=${title} series=${series} unit=${unit}
    note="${note}highest sample per ${duration(interval_ms)}" times=${points.map((point) => point.time_ms)}
    empty="No samples." />`;
  const usage = (resource) => [
    { label: "Measured", color: COLORS.blue, style: "area", values: values(resource, "measured") },
    { label: "Requested", color: COLORS.purple, style: "steps", values: values(resource, "requested") },
    { label: "Guarantee", color: COLORS.green, style: "threshold", values: values(resource, "guarantee") },
    { label: limitLabel, color: COLORS.red, style: "threshold", values: values(resource, "limit") },
  ];
  const instances = current?.instances && [
    { label: "Desired", color: COLORS.green, style: "steps", values: values("instances", "desired") },
    { label: "Not ready", color: COLORS.red, style: "steps", values: values("instances", "unavailable") },
  ];
  return html`<div class="columns charts ${instances ? "three" : ""}">
    ${instances && chart("Instances", "", UNITS.count, instances)}
    ${chart("CPU", "cores, ", UNITS.cpu, usage("cpu"))}${chart("Memory", "", UNITS.memory, usage("memory"))}
  </div>`;
}

export const PeriodFilter = ({ value }) =>
  html`<${SegmentedControl} name="period" value=${value} choices=${{ "": "Hour", day: "Day", week: "Week" }} />`;

/**
 * The live charts of the node, tenant or service at the API path `parts`.
 * @param {Props<{ parts: ["nodes", string] | ["tenants", string] | ["services", string, string] }>} props
 */
export function UsageHistory({ parts, period, limitLabel }) {
  const live = useLive(api([...parts, "usage"], { period_ms: PERIOD_MS[period] }));
  return html`<${Loaded} from=${live}>
    ${(history) => html`<${UsageCharts} key=${parts + period} history=${history} limitLabel=${limitLabel} />`}
  <//>`;
}
