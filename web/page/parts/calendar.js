// The runs of a job by the day for which they were.

import { here } from "../address.js";
import { api, now } from "../api.js";
import { useOnce } from "../live/hooks.js";
import { html } from "../ui.js";
import { counted, day, runState, tone } from "../words.js";
import { Loaded } from "./basics.js";

const WEEKS = 26;
/** A day has the first of these tones that one of its runs has. */
const WORST_FIRST = ["bad", "busy", "wait", "good", "idle"];

/** The latest 1,000 runs of a job. They are read again when one begins or ends. */
export function useHistory(job) {
  const version = [job.active_runs, job.runs[0]?.id, job.runs[0]?.state].join();
  return useOnce(api(["runs"], { tenant: job.tenant, job: job.name, page_size: 1000 }), version);
}

/** Whole weeks from a Monday on, up to today. */
function days() {
  const today = new Date(now());
  const length = (WEEKS - 1) * 7 + (today.getDay() || 7);
  return Array.from(
    { length },
    (_, at) => new Date(today.getFullYear(), today.getMonth(), today.getDate() - length + 1 + at),
  );
}

function Day({ name, runs, selected }) {
  if (!runs) return html`<span title=${name} />`;
  const tones = runs.map((run) => tone(runState(run)));
  const label = `${name}: ${counted(runs.length, "run")}, ${tones.filter((one) => one === "bad").length} failed`;
  return html`<a class=${WORST_FIRST.find((one) => tones.includes(one))} title=${label} aria-label=${label}
    aria-current=${selected} href=${here({ day: selected ? "" : name, tab: "" })} />`;
}

export const Calendar = ({ history, selected }) =>
  html`<${Loaded} from=${history}>${({ items, next_page_token }) => {
    const byDay = Map.groupBy(items, (run) => day(run.nominal_ms));
    const month = (monday) =>
      html`<small>${monday.getDate() <= 7 && monday.toLocaleString("en", { month: "short" })}</small>`;
    return html`
    <div class="calendar" tabindex="0" role="group" aria-label="Runs by day">
      ${["", "Mon", "", "Wed", "", "Fri", "", "Sun"].map((name) => html`<small>${name}</small>`)}
      ${days().map((date) => [
        date.getDay() === 1 && month(date),
        html`<${Day} name=${day(date)} runs=${byDay.get(day(date))} selected=${day(date) === selected} />`,
      ])}
    </div>
    ${next_page_token && html`<p class="toolbar dim">This shows the latest ${counted(items.length, "run")}.</p>`}`;
  }}<//>`;
