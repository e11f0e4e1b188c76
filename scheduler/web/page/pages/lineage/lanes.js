// The graph over time: a lane for each job, below those that it reads, and a trace on top of them.

import { here } from "../../address.js";
import { percent } from "../../parts/basics.js";
import { JobName } from "../../parts/runs.js";
import { html, useMemo } from "../../ui.js";
import { number } from "../../words.js";
import { overlaps, share, ticks } from "./axis.js";
import { bands, byKey, groups, jobOf } from "./merge.js";
import { BAR_PX, LANE_PX, Track } from "./track.js";

const LINKS_PX = 48;
/** The bands are drawn in this width, and stretched. */
const WIDTH = 1000;
/** A label further right would be cut, and `Dec 25` would read `Dec 2`. */
const LAST_LABEL_AT = 0.92;
/** With more lanes than these, a trace hides those that it does not touch. */
const LANES_MAX = 10;

const middle = (row) => (row + 0.5) * LANE_PX;
const producersOf = (stage) => [...new Set(stage.inputs.flatMap((input) => input.producers))];

/** A trace may have jobs that the list lacks, such as the producer in another tenant. */
function lanesOf(stages, windows) {
  const [listed, traced] = [new Set(stages.map(jobOf)), byKey(windows, jobOf)];
  const others = [...traced.values()].map(([first]) => first).filter((first) => !listed.has(jobOf(first)));
  const bare = ({ tenant, job }) => ({ tenant, job, size: "", inputs: [], made_spans: [], stale_spans: [] });
  const shown = stages.filter((stage) => !windows.length || stages.length <= LANES_MAX || traced.has(jobOf(stage)));
  const [above, below] = [others.filter(({ depth }) => depth <= 0), others.filter(({ depth }) => depth > 0)];
  return [...above.map(bare), ...shown, ...below.map(bare)];
}

/** An arrow from each producer to its consumer. A longer one swings further out. */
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
  const ends = (span) => [span.from_ms, span.until_ms].map((ms) => share(range, ms) * WIDTH);
  const shape = ({ producer, consumer, read, made }) => {
    const [top, bottom] = [middle(rows.get(producer)) + BAR_PX / 2, middle(rows.get(consumer)) - BAR_PX / 2];
    const [[a, b], [c, d], half] = [ends(read), ends(made), (top + bottom) / 2];
    return `M${a} ${top}C${a} ${half} ${c} ${half} ${c} ${bottom}H${d}C${d} ${half} ${b} ${half} ${b} ${top}z`;
  };
  const shown = bands.filter(({ read, made }) => overlaps(read, range) || overlaps(made, range));
  return html`<svg class="bands" viewBox="0 0 ${WIDTH} ${rows.size * LANE_PX}" preserveAspectRatio="none"
    aria-hidden="true">
    ${ticks(range).map(({ ms }) => share(range, ms) * WIDTH).map((x) => html`<line x1=${x} x2=${x} y2="100%" />`)}
    ${shown.map((band) => html`<path d=${shape(band)} />`)}
  </svg>`;
}

function Label({ lane }) {
  if (!lane.size) return html`<div class="label"><b><span class="dim">${lane.tenant}/</span>${lane.job}</b></div>`;
  const short = (name) => (name.startsWith(`${lane.tenant}/`) ? name.slice(lane.tenant.length + 1) : name);
  const external = lane.inputs.some((input) => !input.producers.length) ? ["external data"] : [];
  const sources = [...producersOf(lane).map(short), ...external].join(", ");
  const uris = [...lane.inputs.map(({ uri }) => `reads ${uri}`), ...lane.outputs.map((uri) => `writes ${uri}`)];
  const stale = lane.stale_spans.at(-1);
  return html`<div class="label">
    <span class="line">
      <${JobName} tenant=${lane.tenant} job=${lane.job} />
      ${
        stale &&
        html`<a class="state wait" title="Trace the newest of them"
          href=${here({ q: `${jobOf(lane)} ${stale.window}`, from: "", until: "" })}>${number(lane.stale)} stale</a>`
      }
    </span>
    <small title=${uris.join("\n")}>each ${lane.size}${sources && `, from ${sources}`}</small>
  </div>`;
}

export function Lanes({ stages, trace, range }) {
  const windows = trace?.windows ?? [];
  const merged = useMemo(
    () => ({ bands: trace ? bands(trace) : [], groups: byKey(groups(windows), ([first]) => jobOf(first)) }),
    [trace],
  );
  const lanes = lanesOf(stages, windows);
  const rows = new Map(lanes.map((lane, row) => [jobOf(lane), row]));
  const tick = ({ ms, label }) =>
    html`<span style=${{ left: percent(share(range, ms), 1) }}>${share(range, ms) < LAST_LABEL_AT && label}</span>`;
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
