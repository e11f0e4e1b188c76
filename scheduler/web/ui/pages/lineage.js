import { api, now } from "../api.js";
import { useCaller } from "../caller.js";
import { Card, Heading, Loaded } from "../components/basics.js";
import { TenantFilter } from "../components/filters.js";
import { useAll, useLive } from "../live/hooks.js";
import { navigate, withQuery } from "../router.js";
import { html, useLayoutEffect, useState } from "../ui.js";
import { OpenBatches } from "./batch/jobs.js";
import {
  PRESETS,
  centeredRange,
  extent,
  fitRange,
  fromQuery,
  hasTimes,
  isTable,
  length,
  rangeLabel,
  shiftRange,
  toQuery,
} from "./lineage/axis.js";
import { Lanes } from "./lineage/lanes.js";
import { jobOf } from "./lineage/merge.js";
import { Trace } from "./lineage/trace.js";

const EXAMPLE = `# in the producer job
outputs: az://lake/raw/\${window:%Y/%m/%d/%H}/

# in the consumer job
inputs: az://lake/raw/\${window:%Y/%m/%d/%H}/
outputs: az://lake/daily/\${window:%Y/%m/%d}/`;

/** Parses a URI, a run ID or `[TENANT/]JOB [WINDOW]` into a trace request. */
function traceRequest(text, datasets, defaultTenant) {
  const [, tenant, subject, window] = text.match(/^(?:([\w-][\w.-]*)\/)?([\w.-]+)(?:\s+(\S+))?$/) ?? [];
  if (!subject) return { subject: text };
  const matches = datasets.filter((dataset) => dataset.job === subject);
  return {
    tenant:
      tenant ?? (matches.find((dataset) => dataset.tenant === defaultTenant) ?? matches[0])?.tenant ?? defaultTenant,
    subject,
    window,
  };
}

/** Sorts datasets topologically, by depth-first search. */
function producersFirst(datasets) {
  const unvisited = new Map(datasets.map((dataset) => [`${dataset.tenant}/${dataset.job}`, dataset]));
  const sorted = [];
  const visit = (name) => {
    const dataset = unvisited.get(name);
    if (!dataset) return;

    unvisited.delete(name);
    for (const producer of dataset.inputs.flatMap((input) => input.producers)) visit(producer);
    sorted.push(dataset);
  };

  for (const name of unvisited.keys()) visit(name);
  return sorted;
}

export function Lineage({ query }) {
  const datasets = useAll(["datasets"], { tenant: query.tenant });
  const renderDatasets = (items) =>
    items.length || query.q
      ? html`<${Datasets} datasets=${producersFirst(items)} query=${query} />`
      : html`<${EmptyState} />`;
  return html`
    <${Heading} title="Lineage">
      <${TenantFilter} value=${query.tenant} />
    <//>
    <${Loaded} from=${datasets}>${renderDatasets}<//>`;
}

const EmptyState = () => html`<${Card}><div class="empty-state">
  <h2>No datasets yet</h2>
  <p>Declare the inputs and outputs of your jobs. This page then shows their lineage,
    and lets you rebuild a bad hour of data and everything downstream of it.</p>
  <pre>${EXAMPLE}</pre>
  <p class="dim">Run <code>berth explain outputs</code> for details.</p>
</div><//>`;

function Datasets({ datasets, query }) {
  const { tenant } = useCaller();
  const q = query.q?.trim() ?? "";
  const trace = useLive(q && api(["lineage"], traceRequest(q, datasets, query.tenant || tenant)));
  const windows = trace.data?.windows ?? [];
  const range = fromQuery(query) ?? fitRange(datasets, windows, now());
  return html`
    <${SearchBox} q=${q} dataset=${datasets.find((dataset) => dataset.materialized > 0 && !isTable(dataset))} />
    <${OpenRepairs} tenant=${query.tenant} />
    ${
      datasets.length > 0 &&
      html`<${Card} title=${rangeLabel(range)}
        tools=${html`<${RangeControls} range=${range} windows=${windows} isFitted=${!fromQuery(query)} />`}>
        <${Lanes} datasets=${datasets} trace=${trace.data} range=${range} />
        <${Legend} />
      <//>`
    }
    ${q && html`<${Loaded} from=${trace}>${(data) => html`<${Trace} trace=${data} rows=${query.rows} />`}<//>`}`;
}

/** The search box. Typed text is kept until the URL changes. */
function SearchBox({ q, dataset }) {
  const [typed, setTyped] = useState(q);
  useLayoutEffect(() => setTyped(q), [q]);
  const submit = (event) => {
    event.preventDefault();
    navigate(withQuery({ q: event.target.elements.q.value.trim(), from: "", until: "" }));
  };
  const example = dataset ? `: ${jobOf(dataset)} ${dataset.materialized_ranges.at(-1).window.split("..").at(-1)}` : "";
  return html`<form class="query" role="search" onSubmit=${submit}>
    <input type="search" name="q" aria-label="URI, run or job" spellcheck=${false} value=${typed}
      placeholder="URI, run ID, or job and window${example}"
      onInput=${(event) => setTyped(event.target.value)} />
    <button>Trace</button>
    ${q && html`<a class="button" href=${withQuery({ q: "", rows: "" })}>Clear</a>`}
  </form>`;
}

/** Zoom and pan controls. Zooming centers on the traced windows, or keeps the end fixed if there are none. */
function RangeControls({ range, windows, isFitted }) {
  const subject = windows.filter(({ depth, range }) => depth === 0 && hasTimes(range)).map((window) => window.range);
  const middle = subject.length > 0 && extent(subject).from_ms + length(extent(subject)) / 2;
  const zoomLink = (ms) => withQuery(toQuery(centeredRange(middle || range.until_ms - ms / 2, ms)));
  const panLink = (direction) => withQuery(toQuery(shiftRange(range, (direction * length(range)) / 2)));
  return html`
    <div class="segmented" role="group" aria-label="Zoom">
      <a href=${withQuery({ from: "", until: "" })} aria-current=${isFitted}>Fit</a>
      ${Object.entries(PRESETS).map(
        ([label, ms]) => html`<a href=${zoomLink(ms)} aria-current=${!isFitted && ms === length(range)}>${label}</a>`,
      )}
    </div>
    <div class="segmented" role="group" aria-label="Pan">
      <a href=${panLink(-1)}>‹ Earlier</a><a href=${panLink(1)}>Later ›</a>
    </div>`;
}

const Legend = () => html`<p class="footer lane-legend dim">
  <span><i class="window fresh good" />materialized</span>
  <span><i class="window stale wait" />stale</span>
  <span><i class="window missing idle" />missing</span>
  <span><i class="window replaced idle" />replaced</span>
  <span><i class="window selected" />traced</span>
  <span class="tools">Click a window to trace it, or press <kbd>Enter</kbd> on a lane and move with <kbd>←</kbd> <kbd>→</kbd></span>
</p>`;

function OpenRepairs({ tenant }) {
  const { data } = useAll(["batches"], { tenant, kind: "repair" });
  return html`<${OpenBatches} batches=${data} />`;
}
