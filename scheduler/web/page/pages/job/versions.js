// The spec of a job, and how it differs from earlier versions. The servers keep a version while a run of it has its details.

import { go, here } from "../../address.js";
import { api } from "../../api.js";
import { hasRole, useCaller } from "../../caller.js";
import { useOnce } from "../../live/hooks.js";
import { Problem } from "../../parts/basics.js";
import { difference } from "../../parts/difference.js";
import { html, useMemo } from "../../ui.js";
import { instant } from "../../words.js";

const TAGS = { "+": "ins", "-": "del", " ": "span" };

export function Versions({ job, spec, runs, against = "" }) {
  const hasAudit = hasRole(useCaller(), "admin");
  const earlier = runs.filter((run) => !run.collapsed && run.version < job.version);
  const runOf = new Map(earlier.map((run) => [String(run.version), run.id]));
  const old = useOnce(runOf.has(against) && api(["runs", runOf.get(against)], { with_spec: true }));
  const after = spec.yaml ?? "# This release cannot write the spec.";
  const before = old.data?.spec?.yaml ?? after;
  const lines = useMemo(() => difference(before, after), [before, after]);
  return html`
    <div class="toolbar">
      <span><b>Version ${job.version}</b> <span class="dim">since ${instant(job.updated_ms)}</span></span>
      ${
        runOf.size > 0 &&
        html`<select aria-label="Compare" value=${against}
          onChange=${(event) => go(here({ against: event.target.value }))}>
        <option value="">Compare with…</option>
        ${[...runOf.keys()].map((version) => html`<option value=${version}>Changes since version ${version}</option>`)}
      </select>`
      }
      ${hasAudit && runOf.size < job.version - 1 && html`<a href="/audit">The audit has older changes</a>`}
    </div>
    <${Problem} error=${old.error} />
    <pre class="spec">${lines.map(([sign, line]) => html`<${TAGS[sign]} data-sign=${sign}>${line}<//>`)}</pre>`;
}
