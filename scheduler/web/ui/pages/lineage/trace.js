// A trace as a table: the selected windows with their upstream and downstream windows.

import { Card, Message, Properties, SegmentedControl, State, Time } from "../../components/basics.js";
import { HiddenWindows } from "../../components/lineage.js";
import { JobName, RunId } from "../../components/runs.js";
import { Table } from "../../components/table.js";
import { capitalize, number, plural } from "../../format.js";
import { withQuery } from "../../router.js";
import { html } from "../../ui.js";
import { StartRepair } from "../batch/repair.js";
import { rangeName } from "./axis.js";
import { groupBy, groupWindows, jobOf, windowTone } from "./merge.js";

const ROWS_MAX = 300;
const URIS_MAX = 3;
const NO_WINDOW = "This run has no window. Run `berth explain outputs` to learn how to declare a job's data.";

const relation = ([{ depth }]) =>
  depth ? html`<span class="dim">${depth < 0 ? "upstream" : "downstream"}</span>` : html`<b>selected</b>`;

function run([first, ...rest]) {
  if (rest.length) return html`<span class="dim">${plural(rest.length + 1, "window")}</span>`;
  if (!first.run) return first.materialized_ms ? "accepted" : "–";
  return html`<span title="job version ${first.job_version}"><${RunId} id=${first.run} /></span>
    ${
      first.data_version &&
      html`<small class="data-version"
      title="data version ${first.data_version}">${first.data_version}</small>`
    }`;
}

const rangeText = (windows) => rangeName(windows) || "(table)";
const link = (windows) =>
  html`<a href=${withQuery({ q: `${jobOf(windows[0])} ${rangeName(windows)}`.trim() })}
    title="Trace ${rangeText(windows)}">${rangeText(windows)}</a>`;
const materializedAt = (windows) =>
  html`<${Time} ms=${Math.max(...windows.map((window) => window.materialized_ms))} />`;

/** Each row is a list of windows. The reason column takes the width that the names leave. */
const columns = (rows) => [
  { name: "Relation", width: "7.5rem", cell: relation },
  { name: "Job", width: "16%", cell: ([{ tenant, job }]) => html`<${JobName} tenant=${tenant} job=${job} />` },
  {
    name: "Window",
    width: `calc(${Math.max(...rows.map((row) => rangeText(row).length))}ch * 1.15 + 24px)`,
    cell: link,
  },
  { name: "State", width: "7rem", cell: ([{ state }]) => html`<${State} of=${state} kind=${windowTone(state)} />` },
  { name: "Run, data version", width: "9rem", cell: run },
  { name: "Materialized", width: "6.5rem", cell: materializedAt },
  { name: "Reason", cell: ([{ reason }]) => html`<p class="wrap"><${Message} text=${reason || "–"} /></p>` },
];

function uris(all) {
  const sorted = [...new Set(all)].sort();
  const code = (uri) => html`<code>${uri}</code> `;
  if (sorted.length <= URIS_MAX) return sorted.length > 0 && sorted.map(code);
  return html`${code(sorted[0])} to ${code(sorted.at(-1))}`;
}

/** Returns the rows closest to the selected windows. */
function nearest(rows) {
  const selected = rows.findIndex(([{ depth }]) => depth === 0);
  const first = Math.max(0, Math.min(selected - ROWS_MAX / 2, rows.length - ROWS_MAX));
  return rows.slice(first, first + ROWS_MAX);
}

export function Trace({ trace: { windows, hidden, truncated, suggestions }, rows: choice }) {
  const selected = [
    ...groupBy(
      windows.filter(({ depth }) => depth === 0),
      jobOf,
    ).values(),
  ];
  const grouped = groupWindows(windows);
  const rows = choice === "each" ? windows.map((window) => [window]) : grouped;
  const properties = {
    Data: uris(selected.flat().flatMap((window) => window.outputs)),
    "External inputs": uris(windows.flatMap((window) => (window.depth <= 0 ? window.external_inputs : []))),
  };
  const tools = html`
    ${
      grouped.length < windows.length &&
      html`<${SegmentedControl} name="rows" value=${choice} choices=${{ "": "Grouped", each: "Each window" }} />`
    }
    ${selected.map(
      (all) => html`<${StartRepair} key="${jobOf(all[0])} ${rangeName(all)}" tenant=${all[0].tenant} job=${all[0].job}
        window=${rangeName(all)} label=${selected.length > 1 ? `Repair ${all[0].job}` : "Repair"} />`,
    )}`;
  const title = selected.map((all) => `${jobOf(all[0])} ${rangeName(all)}`.trim()).join(", ") || "Trace";
  return html`<${Card} title=${title} tools=${tools}>
    ${truncated && html`<p class="note wait">The result is truncated. Choose a shorter time range.</p>`}
    ${suggestions.map((text) => html`<p class="note busy"><b>Suggestion: </b><${Message} text=${capitalize(text)} />.</p>`)}
    <div class="trace"><${Table} label="Trace" columns=${columns(rows)} items=${nearest(rows)} empty=${NO_WINDOW} /></div>
    ${rows.length > ROWS_MAX && html`<p class="footer dim">Showing ${ROWS_MAX} of ${number(rows.length)} rows.</p>`}
    <${HiddenWindows} count=${hidden} />
    ${Object.values(properties).some(Boolean) && html`<div class="footer"><${Properties} of=${properties} /></div>`}
  <//>`;
}
