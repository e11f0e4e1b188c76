// The lineage graph over time: one lane per job in topological order, with the trace overlaid.

import { percent } from "../../components/basics.js";
import { JobName } from "../../components/runs.js";
import { number } from "../../format.js";
import { withQuery } from "../../router.js";
import { html, useMemo } from "../../ui.js";
import { drawnRange, fraction, isTable, overlaps, ticks } from "./axis.js";
import { bands, groupBy, groupWindows, jobOf } from "./merge.js";
import { BAR_PX, LANE_PX, Track } from "./track.js";

const LINKS_PX = 48;
/** Width of the SVG viewBox in which the bands are drawn before scaling. */
const WIDTH = 1000;
/** A label further right would be clipped, turning `Dec 25` into `Dec 2`. */
const LAST_LABEL_AT = 0.92;
/** Above this many lanes, a trace hides the unrelated ones. */
const LANES_MAX = 10;

const middle = (row) => (row + 0.5) * LANE_PX;
const producersOf = (dataset) => [...new Set(dataset.inputs.flatMap((input) => input.producers))];

/** A trace may include jobs that are not in the list, such as a producer in another tenant. */
function lanesOf(datasets, windows) {
  const [listed, traced] = [new Set(datasets.map(jobOf)), groupBy(windows, jobOf)];
  const others = [...traced.values()].map(([first]) => first).filter((first) => !listed.has(jobOf(first)));
  const placeholder = ({ tenant, job }) => ({
    tenant,
    job,
    size: "",
    inputs: [],
    materialized_ranges: [],
    stale_ranges: [],
  });
  const shown = datasets.filter(
    (dataset) => !windows.length || datasets.length <= LANES_MAX || traced.has(jobOf(dataset)),
  );
  const [above, below] = [others.filter(({ depth }) => depth <= 0), others.filter(({ depth }) => depth > 0)];
  return [...above.map(placeholder), ...shown, ...below.map(placeholder)];
}

/** Draws an arrow from each producer to its consumer. Longer arrows curve further out. */
function Links({ lanes, rows }) {
  const x = LINKS_PX - 8;
  const arrow = (from, to) => {
    const out = x - Math.min(44, 12 + 10 * Math.abs(to - from));
    const [start, end] = [middle(from) + 3, middle(to) - 3];
    return `M${x - 6} ${start}C${out} ${start + 6} ${out} ${end - 6} ${x - 7} ${end}m-6 .5l6 -.5l-2.5 -5.5`;
  };
  const arrows = lanes.flatMap((lane, row) =>
    producersOf(lane).flatMap((name) => (rows.has(name) && rows.get(name) !== row ? arrow(rows.get(name), row) : [])),
  );
  return html`<svg class="links" width=${LINKS_PX} height=${lanes.length * LANE_PX} aria-hidden="true">
    <path d=${arrows.join("")} />
    ${lanes.map((_, row) => html`<circle cx=${x} cy=${middle(row)} r="3.5" />`)}
  </svg>`;
}

function Bands({ bands, rows, range }) {
  const ends = (bounds) => [bounds.from_ms, bounds.until_ms].map((ms) => fraction(range, ms) * WIDTH);
  const shape = ({ producer, consumer, read, written }) => {
    const [top, bottom] = [middle(rows.get(producer)) + BAR_PX / 2, middle(rows.get(consumer)) - BAR_PX / 2];
    const [[a, b], [c, d], half] = [ends(read), ends(written), (top + bottom) / 2];
    return `M${a} ${top}C${a} ${half} ${c} ${half} ${c} ${bottom}H${d}C${d} ${half} ${b} ${half} ${b} ${top}z`;
  };
  const shown = bands.filter(({ read, written }) => overlaps(read, range) || overlaps(written, range));
  return html`<svg class="bands" viewBox="0 0 ${WIDTH} ${rows.size * LANE_PX}" preserveAspectRatio="none"
    aria-hidden="true">
    ${ticks(range)
      .map(({ ms }) => fraction(range, ms) * WIDTH)
      .map((x) => html`<line x1=${x} x2=${x} y2="100%" />`)}
    ${shown.map((band) => html`<path d=${shape(band)} />`)}
  </svg>`;
}

function Label({ lane }) {
  if (!lane.size) return html`<div class="label"><b><span class="dim">${lane.tenant}/</span>${lane.job}</b></div>`;
  const short = (name) => (name.startsWith(`${lane.tenant}/`) ? name.slice(lane.tenant.length + 1) : name);
  const external = lane.inputs.some((input) => !input.producers.length) ? ["external data"] : [];
  const sources = [...producersOf(lane).map(short), ...external].join(", ");
  const uris = [...lane.inputs.map(({ uri }) => `reads ${uri}`), ...lane.outputs.map((uri) => `writes ${uri}`)];
  const stale = lane.stale_ranges.at(-1);
  return html`<div class="label">
    <span class="line">
      <${JobName} tenant=${lane.tenant} job=${lane.job} />
      ${
        stale &&
        html`<a class="state wait" title="Trace the latest stale windows"
          href=${withQuery({ q: `${jobOf(lane)} ${stale.window}`, from: "", until: "" })}>${!isTable(lane) && `${number(lane.stale)} `}stale</a>`
      }
    </span>
    <small title=${uris.join("\n")}>${isTable(lane) ? "table" : `every ${lane.size}`}${sources && `, from ${sources}`}</small>
  </div>`;
}

export function Lanes({ datasets, trace, range }) {
  const windows = trace?.windows ?? [];
  const merged = useMemo(() => {
    const drawn = windows.map((window) => ({ ...window, range: drawnRange(window.range, range) }));
    return {
      bands: trace ? bands({ ...trace, windows: drawn }) : [],
      groups: groupBy(groupWindows(drawn), ([first]) => jobOf(first)),
    };
  }, [trace, range.from_ms, range.until_ms]);
  const lanes = lanesOf(datasets, windows);
  const rows = new Map(lanes.map((lane, row) => [jobOf(lane), row]));
  const tick = ({ ms, label }) =>
    html`<span style=${{ left: percent(fraction(range, ms), 1) }}>${fraction(range, ms) < LAST_LABEL_AT && label}</span>`;
  return html`<div class="lanes ${windows.length ? "traced" : ""}" role="group" aria-label="Windows over time">
    <div class="ticks" aria-hidden="true">${ticks(range).map(tick)}</div>
    <div class="drawing">
      <${Links} lanes=${lanes} rows=${rows} />
      <${Bands} bands=${merged.bands} rows=${rows} range=${range} />
      ${lanes.map(
        (lane) => html`<div class="lane" key=${jobOf(lane)} style=${{ height: `${LANE_PX}px` }}>
          <${Label} lane=${lane} />
          <${Track} lane=${lane} groups=${merged.groups.get(jobOf(lane)) ?? []} range=${range} />
        </div>`,
      )}
    </div>
  </div>`;
}
