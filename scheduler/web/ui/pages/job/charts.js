// Durations, success rate and queue wait of the runs in a grid.

import { Empty } from "../../components/basics.js";
import { COLORS, Chart, PALETTE, UNITS } from "../../components/chart.js";
import { duration, plural, runStart } from "../../format.js";
import { html } from "../../ui.js";

/** Number of runs in the moving average of the success rate. */
const RATE_WINDOW = 10;

const sum = (values) => values.reduce((total, value) => total + value, 0);

export function Charts({ grid, rows }) {
  const columns = grid.columns
    .filter(({ run }) => ["succeeded", "stale", "failed"].includes(run.status))
    .sort(
      (one, other) => one.run.logical_date_ms - other.run.logical_date_ms || one.run.created_ms - other.run.created_ms,
    );
  if (!columns.length) return html`<${Empty} text="None of these runs has succeeded or failed." />`;
  const runs = columns.map(({ run }) => run);
  // uPlot needs distinct times, but runs can share a logical date.
  let previous = -Infinity;
  const times = runs.map((run) => (previous = Math.max(run.logical_date_ms, previous + 1)));

  const successes = runs.map((run) => run.status !== "failed");
  const elapsed = runs.map((run) => run.ended_ms - runStart(run));
  const median = elapsed.toSorted((one, other) => one - other)[Math.floor(elapsed.length / 2)];
  const durations = [
    { label: "Duration", color: COLORS.blue, style: "area", values: elapsed },
    { label: "Failed", color: COLORS.red, style: "dots", values: elapsed.map((ms, at) => (successes[at] ? null : ms)) },
  ];
  const tasks = rows
    .map((row) => ({ label: grid.tasks[row], values: columns.map((column) => column.durations_ms[row] || null) }))
    .sort((one, other) => sum(other.values) - sum(one.values))
    .slice(0, PALETTE.length)
    .map((series, index) => ({ ...series, color: PALETTE[index], style: "line" }));
  const rates = successes
    .map((_, index) => successes.slice(Math.max(0, index + 1 - RATE_WINDOW), index + 1))
    .map((recent) => (100 * sum(recent)) / recent.length);
  const waits = [
    {
      label: "To start a task",
      color: COLORS.amber,
      style: "line",
      values: columns.map((column) => column.queue_wait_ms),
    },
    {
      label: "To start the run",
      color: COLORS.purple,
      style: "line",
      values: runs.map((run) => run.started_ms && run.started_ms - runStart(run)),
    },
  ];
  return html`<div class="columns charts">
    <${Chart} title="Run duration" note="by logical date, median ${duration(median)}" times=${times}
      series=${durations} unit=${UNITS.duration} />
    <${Chart} title="Task duration" note=${rows.length > tasks.length && `the ${tasks.length} slowest of ${rows.length}`}
      times=${times} series=${tasks} unit=${UNITS.duration} />
    <${Chart} title="Success rate" note="${sum(successes)} of ${plural(runs.length, "run")} succeeded" times=${times}
      series=${[{ label: `Last ${RATE_WINDOW} runs`, color: COLORS.green, style: "area", values: rates }]}
      unit=${UNITS.percent} />
    <${Chart} title="Queue wait" note="the longest of each run" times=${times} series=${waits} unit=${UNITS.duration} />
  </div>`;
}
