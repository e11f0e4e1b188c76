// The runs of a job by the day for which they were.

import { here } from "../address.js";
import { api, now } from "../api.js";
import { useOnce } from "../live/hooks.js";
import { html, useLayoutEffect, useRef } from "../ui.js";
import { counted, day, tone } from "../words.js";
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

function Day({ name, runs, selected, isCut }) {
  if (!runs && isCut) return html`<span class="unread" title="${name}: not loaded" />`;
  if (!runs) return html`<span title=${name} />`;
  // Of the runs for one instant the newest counts, so a backfill repairs a day.
  const tones = [...Map.groupBy(runs, (run) => run.nominal_ms).values()].map(([newest]) => tone(newest.status));
  const failed = tones.filter((one) => one === "bad").length;
  const label = `${name}: ${isCut ? "at least " : ""}${counted(runs.length, "run")}, ${failed} still failed`;
  return html`<a class=${WORST_FIRST.find((one) => tones.includes(one))} title=${label} aria-label=${label}
    aria-current=${selected} href=${here({ day: selected ? "" : name, tab: "" })} />`;
}

/** In a narrow window, this opens at today. */
function Weeks({ children }) {
  const box = useRef();
  useLayoutEffect(() => void (box.current.scrollLeft = box.current.scrollWidth), []);
  return html`<div class="calendar" ref=${box} tabindex="0" role="group" aria-label="Runs by day">${children}</div>`;
}

export const Calendar = ({ history, selected }) =>
  html`<${Loaded} from=${history}>${({ items, next_page_token }) => {
    const byDay = Map.groupBy(items, (run) => day(run.nominal_ms));
    const cutAt = next_page_token ? day(items.at(-1).created_ms) : "";
    const month = (monday) =>
      html`<small>${monday.getDate() <= 7 && monday.toLocaleString("en", { month: "short" })}</small>`;
    return html`
    <${Weeks}>
      ${["", "Mon", "", "Wed", "", "Fri", "", "Sun"].map((name) => html`<small>${name}</small>`)}
      ${days().map((date) => [
        date.getDay() === 1 && month(date),
        html`<${Day} name=${day(date)} runs=${byDay.get(day(date))} selected=${day(date) === selected}
          isCut=${day(date) <= cutAt} />`,
      ])}
    <//>
    ${next_page_token && html`<p class="toolbar dim">This shows the latest ${counted(items.length, "run")}.
      Days with a dashed border may have older ones.</p>`}`;
  }}<//>`;
