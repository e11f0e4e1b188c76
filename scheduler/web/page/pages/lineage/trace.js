// A trace as a table: what some windows were made from, and what was made from them.

import { here } from "../../address.js";
import { Card, Choice, Facts, Message, State, Time } from "../../parts/basics.js";
import { Hidden } from "../../parts/lineage.js";
import { JobName, RunId } from "../../parts/runs.js";
import { Table } from "../../parts/table.js";
import { html } from "../../ui.js";
import { counted, number, sentence } from "../../words.js";
import { StartRepair } from "../repair/start.js";
import { nameOf } from "./axis.js";
import { byKey, groups, jobOf, windowTone } from "./merge.js";

const ROWS_MAX = 300;
const URIS_MAX = 3;
const NO_WINDOW = "This run has no window. `berth explain outputs` says how a job declares data.";

const role = ([{ depth }]) => (depth ? html`<span class="dim">${depth < 0 ? "made from" : "read by"}</span>` : html`<b>this</b>`);

function run([first, ...rest]) {
  if (rest.length) return html`<span class="dim">${counted(rest.length + 1, "window")}</span>`;
  if (!first.run) return first.made_ms ? "accepted" : "–";
  return html`<span title="version ${first.job_version} of the job"><${RunId} id=${first.run} /></span>
    ${first.seal && html`<small class="seal" title="seal ${first.seal}">${first.seal}</small>`}`;
}

const link = (windows) =>
  html`<a href=${here({ q: `${jobOf(windows[0])} ${nameOf(windows)}` })} title="Trace ${nameOf(windows)}">${nameOf(windows)}</a>`;
const madeAt = (windows) => html`<${Time} ms=${Math.max(...windows.map((window) => window.made_ms))} />`;

/** Each row is a list of windows. The reasons get the room that their names leave. */
const columns = (rows) => [
  { name: "Relation", width: "6.5rem", cell: role },
  { name: "Job", width: "16%", cell: ([{ tenant, job }]) => html`<${JobName} tenant=${tenant} job=${job} />` },
  { name: "Window", width: `calc(${Math.max(...rows.map((row) => nameOf(row).length))}ch * 1.15 + 24px)`, cell: link },
  { name: "State", width: "7rem", cell: ([{ state }]) => html`<${State} of=${state} kind=${windowTone(state)} />` },
  { name: "Run and seal", width: "9rem", cell: run },
  { name: "Made", width: "5.5rem", cell: madeAt },
  { name: "Why", cell: ([{ why }]) => html`<p class="wraps"><${Message} text=${why || "–"} /></p>` },
];

function uris(all) {
  const sorted = [...new Set(all)].sort();
  const code = (uri) => html`<code>${uri}</code> `;
  if (sorted.length <= URIS_MAX) return sorted.length > 0 && sorted.map(code);
  return html`${code(sorted[0])} to ${code(sorted.at(-1))}`;
}

/** The rows that are nearest to the question. */
function nearest(rows) {
  const asked = rows.findIndex(([{ depth }]) => depth === 0);
  const first = Math.max(0, Math.min(asked - ROWS_MAX / 2, rows.length - ROWS_MAX));
  return rows.slice(first, first + ROWS_MAX);
}

export function Trace({ trace: { windows, hidden, truncated, suggestions }, rows: choice }) {
  const asked = [...byKey(windows.filter(({ depth }) => depth === 0), jobOf).values()];
  const joined = groups(windows);
  const rows = choice === "each" ? windows.map((window) => [window]) : joined;
  const facts = {
    Data: uris(asked.flat().flatMap((window) => window.outputs)),
    "External inputs": uris(windows.flatMap((window) => (window.depth <= 0 ? window.external_inputs : []))),
  };
  const tools = html`
    ${
      joined.length < windows.length &&
      html`<${Choice} name="rows" value=${choice} choices=${{ "": "Grouped", each: "Each window" }} />`
    }
    ${asked.map(
      (all) => html`<${StartRepair} key="${jobOf(all[0])} ${nameOf(all)}" tenant=${all[0].tenant} job=${all[0].job}
        window=${nameOf(all)} label=${asked.length > 1 ? `Repair ${all[0].job}` : "Repair"} />`,
    )}`;
  const title = asked.map((all) => `${jobOf(all[0])} ${nameOf(all)}`).join(", ") || "Trace";
  return html`<${Card} title=${title} tools=${tools}>
    ${truncated && html`<p class="note wait">There is more than one answer holds. Ask about a shorter time.</p>`}
    ${suggestions.map((text) => html`<p class="note busy"><b>Suggestion: </b><${Message} text=${sentence(text)} />.</p>`)}
    <div class="trace"><${Table} label="Trace" columns=${columns(rows)} items=${nearest(rows)} empty=${NO_WINDOW} /></div>
    ${rows.length > ROWS_MAX && html`<p class="foot dim">These are ${ROWS_MAX} of ${number(rows.length)} rows.</p>`}
    <${Hidden} count=${hidden} />
    ${Object.values(facts).some(Boolean) && html`<div class="foot"><${Facts} of=${facts} /></div>`}
  <//>`;
}
