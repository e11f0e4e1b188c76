import { go, here, repairLink } from "../address.js";
import { api, now, path } from "../api.js";
import { useCaller } from "../caller.js";
import { useLive } from "../live/hooks.js";
import { Card, Heading, Loaded } from "../parts/basics.js";
import { TenantFilter } from "../parts/filters.js";
import { html, useLayoutEffect, useState } from "../ui.js";
import { counted, number } from "../words.js";
import { PRESETS, around, extent, fitted, fromQuery, length, moved, rangeWords, toQuery } from "./lineage/axis.js";
import { Lanes } from "./lineage/lanes.js";
import { jobOf } from "./lineage/merge.js";
import { Trace } from "./lineage/trace.js";

const REPAIRS_SHOWN = 3;
const EXAMPLE = `# in the job that writes
outputs: az://lake/raw/{window:%Y/%m/%d/%H}/

# in the job that reads
inputs: az://lake/raw/{window:%Y/%m/%d/%H}/
outputs: az://lake/daily/{window:%Y/%m/%d}/`;

/** The request for a URI, the id of a run, or `[TENANT/]JOB [WINDOW]`. */
function question(text, stages, usual) {
  const [, tenant, subject, window] = text.match(/^(?:([\w-][\w.-]*)\/)?([\w.-]+)(?:\s+(\S+))?$/) ?? [];
  if (!subject) return { subject: text };
  const named = stages.filter((stage) => stage.job === subject);
  return { tenant: tenant ?? (named.find((stage) => stage.tenant === usual) ?? named[0])?.tenant ?? usual, subject, window };
}

export function Lineage({ query }) {
  const stages = useLive(api(["stages"], { tenant: query.tenant }));
  const shown = ({ items }) => (items.length || query.q ? html`<${Stages} stages=${items} query=${query} />` : html`<${Start} />`);
  return html`
    <${Heading} title="Lineage">
      <${TenantFilter} value=${query.tenant} />
      <a class="button" href=${path(["repairs"], { tenant: query.tenant })}>Repairs</a>
    <//>
    <${Loaded} from=${stages}>${shown}<//>`;
}

const Start = () => html`<${Card}><div class="start">
  <h2>No job declares its data yet</h2>
  <p>Say in the specs what your jobs read and write. This page then shows what was made from what,
    and repairs all that stands on a bad hour.</p>
  <pre>${EXAMPLE}</pre>
  <p class="dim"><code>berth explain outputs</code> says more.</p>
</div><//>`;

function Stages({ stages, query }) {
  const { tenant } = useCaller();
  const q = query.q?.trim() ?? "";
  const trace = useLive(q && api(["lineage"], question(q, stages, query.tenant || tenant)));
  const windows = trace.data?.windows ?? [];
  const range = fromQuery(query) ?? fitted(stages, windows, now());
  return html`
    <${Box} q=${q} stage=${stages.find((stage) => stage.made > 0)} />
    <${OpenRepairs} tenant=${query.tenant} />
    ${
      stages.length > 0 &&
      html`<${Card} title=${rangeWords(range)}
        tools=${html`<${Ranges} range=${range} windows=${windows} isFitted=${!fromQuery(query)} />`}>
        <${Lanes} stages=${stages} trace=${trace.data} range=${range} />
        <${Legend} />
      <//>`
    }
    ${q && html`<${Loaded} from=${trace}>${(data) => html`<${Trace} trace=${data} rows=${query.rows} />`}<//>`}`;
}

/** What somebody has typed stays until the address changes. */
function Box({ q, stage }) {
  const [typed, setTyped] = useState(q);
  useLayoutEffect(() => setTyped(q), [q]);
  const submit = (event) => {
    event.preventDefault();
    go(here({ q: event.target.elements.q.value.trim(), from: "", until: "" }));
  };
  const example = stage ? `: ${jobOf(stage)} ${stage.made_spans.at(-1).window.split("..").at(-1)}` : "";
  return html`<form class="query" role="search" onSubmit=${submit}>
    <input type="search" name="q" aria-label="URI, run or job" spellcheck=${false} value=${typed}
      placeholder="A URI, the id of a run, or a job and a window${example}"
      onInput=${(event) => setTyped(event.target.value)} />
    <button>Trace</button>
    ${q && html`<a class="button" href=${here({ q: "", rows: "" })}>Clear</a>`}
  </form>`;
}

/** Another length keeps the traced windows in the middle, or else the end where it is. */
function Ranges({ range, windows, isFitted }) {
  const asked = windows.filter(({ depth }) => depth === 0).map((window) => window.span);
  const middle = asked.length > 0 && extent(asked).from_ms + length(extent(asked)) / 2;
  const sized = (ms) => here(toQuery(around(middle || range.until_ms - ms / 2, ms)));
  const shifted = (by) => here(toQuery(moved(range, (by * length(range)) / 2)));
  return html`
    <div class="choice" role="group" aria-label="Length">
      <a href=${here({ from: "", until: "" })} aria-current=${isFitted}>Fit</a>
      ${Object.entries(PRESETS).map(
        ([label, ms]) => html`<a href=${sized(ms)} aria-current=${!isFitted && ms === length(range)}>${label}</a>`,
      )}
    </div>
    <div class="choice" role="group" aria-label="Move">
      <a href=${shifted(-1)}>‹ Earlier</a><a href=${shifted(1)}>Later ›</a>
    </div>`;
}

const Legend = () => html`<p class="foot signs dim">
  <span><i class="window fresh good" />made</span>
  <span><i class="window stale wait" />stale</span>
  <span><i class="window missing idle" />missing</span>
  <span><i class="window replaced idle" />replaced</span>
  <span><i class="window asked" />traced</span>
  <span class="tools">Click a window to trace it, or press <kbd>Enter</kbd> on a lane and move with <kbd>←</kbd> <kbd>→</kbd></span>
</p>`;

function OpenRepairs({ tenant }) {
  const { data } = useLive(api(["repairs"], { tenant }));
  const open = data?.items.filter((repair) => !repair.ended_ms) ?? [];
  const words = ({ state }) => (state === "failed" ? "has failed" : `is ${state}`);
  return open.slice(0, REPAIRS_SHOWN).map(
    (repair) => html`<p class="note line ${{ running: "busy", failed: "bad" }[repair.state] ?? "wait"}">
      <span><b>The repair of ${jobOf(repair)} ${repair.window} ${words(repair)}:</b>
        ${` ${number(repair.rebuilt)} of ${counted(repair.windows, "window")} made.`}</span>
      <a href=${repairLink(repair.id)}>Show repair ${repair.id}</a>
    </p>`,
  );
}
