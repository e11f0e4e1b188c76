// One task of a run: its attempts, its progress and its log.

import { go, here } from "../../address.js";
import { api, request } from "../../api.js";
import { useLive } from "../../live/hooks.js";
import { Action } from "../../parts/action.js";
import { Bar, Card, Empty, Loaded } from "../../parts/basics.js";
import { Log } from "../../parts/log.js";
import { html } from "../../ui.js";
import { bytes, number, span, taskName } from "../../words.js";

export function Task({ run, selected, query }) {
  const found = useLive(api(["runs", run.id, "tasks"], selected));
  const task = found.data?.items[0];
  const attempts = task?.attempts ?? [];
  const attempt = attempts.find((one) => one.number === Number(query.attempt)) ?? attempts.at(-1);
  const usage = useLive(attempt && attempt.state !== "ended" && api(["usage"], { run: run.id, ...selected }));
  const measured = usage.data?.items[0];
  const progress = measured?.progress ?? attempt?.progress;
  const memory = measured?.usage?.memory_peak_bytes ?? attempt?.memory_peak_bytes;
  const repeat = () => request("POST", api(["runs", run.id, "retry"]), { from: [selected.task] });
  const choose = (event) => go(here({ ...selected, attempt: event.target.value, at: "" }));
  const tools = html`
    ${memory > 0 && html`<span class="dim">Peak memory ${bytes(memory)}</span>`}
    ${
      attempts.length > 1 &&
      html`<select aria-label="Attempt" value=${attempt.number} onChange=${choose}>
        ${attempts.map(
          (one) => html`<option value=${one.number}>Attempt ${one.number}: ${one.reason?.text ?? one.state}</option>`,
        )}
      </select>`
    }
    ${
      run.state === "ended" &&
      html`<${Action} label="Retry from here" title="Retry from ${selected.task}" perform=${repeat}>
        <p>This step and all that come after it run again, even if they have succeeded.</p>
      <//>`
    }`;
  const source = { run: run.id, ...selected, attempt: attempt?.number };
  const log = () =>
    attempt
      ? html`<${Log} key=${JSON.stringify([source, query.at])} source=${source} query=${query} />`
      : html`<${Empty} text="This task has not been started." />`;
  return html`<${Card} title="Log of ${task ? taskName(task) : selected.task}" tools=${tools}>
    ${progress && html`<${Progress} ...${progress} />`}
    <${Loaded} from=${found}>${log}<//>
  <//>`;
}

function Progress({ done, total, unit, note, per_1000_s }) {
  const size = unit === "bytes" ? bytes : number;
  const count = [size(done), total && `of ${size(total)}`, unit !== "bytes" && unit].filter(Boolean).join(" ");
  const left = total > done && per_1000_s && `about ${span(((total - done) / per_1000_s) * 1e6)} left`;
  return html`<div class="toolbar"><span class="use whole">
    <span>${[(done || total) && count, left, note].filter(Boolean).join(" · ")}</span>
    ${total > 0 && html`<${Bar} part=${done} whole=${total} />`}
  </span></div>`;
}
