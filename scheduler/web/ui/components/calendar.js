// A calendar of a job's runs by logical date.

import { api, now } from "../api.js";
import { day, plural, tone } from "../format.js";
import { useFetch } from "../live/hooks.js";
import { withQuery } from "../router.js";
import { html, useLayoutEffect, useRef } from "../ui.js";
import { Loaded } from "./basics.js";

const WEEKS = 26;
/** A day is colored with the first of these tones that any of its runs has. */
const WORST_FIRST = ["bad", "busy", "wait", "good", "idle"];

/** Loads the latest 1,000 runs of a job, and reloads them when a run starts or finishes. */
export function useHistory(job) {
  const version = [job.active_runs, job.runs[0]?.id, job.runs[0]?.state].join();
  return useFetch(api(["runs"], { tenant: job.tenant, job: job.name, page_size: 1000 }), version);
}

/** Returns the days to display, from a Monday up to today. */
function days() {
  const today = new Date(now());
  const length = (WEEKS - 1) * 7 + (today.getDay() || 7);
  return Array.from(
    { length },
    (_, index) => new Date(today.getFullYear(), today.getMonth(), today.getDate() - length + 1 + index),
  );
}

function Day({ name, runs, selected, isPartial }) {
  if (!runs && isPartial) return html`<span class="not-loaded" title="${name}: not loaded" />`;
  if (!runs) return html`<span title=${name} />`;
  // Only the newest run per logical date counts, so a backfill can turn a day green. A skipped run changed nothing.
  const newest = (ofDate) => ofDate.find((run) => run.status !== "skipped") ?? ofDate[0];
  const tones = [...Map.groupBy(runs, (run) => run.logical_date_ms).values()].map((all) => tone(newest(all).status));
  const failed = tones.filter((value) => value === "bad").length;
  const label = `${name}: ${isPartial ? "at least " : ""}${plural(runs.length, "run")}, ${failed} still failing`;
  return html`<a class=${WORST_FIRST.find((value) => tones.includes(value))} title=${label} aria-label=${label}
    aria-current=${selected} href=${withQuery({ day: selected ? "" : name, tab: "runs" })} />`;
}

/** Scrolls to today if the calendar does not fit. */
function Weeks({ children }) {
  const container = useRef(null);
  useLayoutEffect(() => void (container.current.scrollLeft = container.current.scrollWidth), []);
  return html`<div class="calendar" ref=${container} tabindex="0" role="group"
    aria-label="Runs by day">${children}</div>`;
}

export const Calendar = ({ history, selected }) =>
  html`<${Loaded} from=${history}>${({ items, next_page_token }) => {
    const byDay = Map.groupBy(items, (run) => day(run.logical_date_ms));
    const partialUntil = next_page_token ? day(items.at(-1).created_ms) : "";
    const month = (monday) =>
      html`<small>${monday.getDate() <= 7 && monday.toLocaleString("en", { month: "short" })}</small>`;
    return html`
    <${Weeks}>
      ${["", "Mon", "", "Wed", "", "Fri", "", "Sun"].map((name) => html`<small>${name}</small>`)}
      ${days().map((date) => [
        date.getDay() === 1 && month(date),
        html`<${Day} name=${day(date)} runs=${byDay.get(day(date))} selected=${day(date) === selected}
          isPartial=${day(date) <= partialUntil} />`,
      ])}
    <//>
    ${
      next_page_token &&
      html`<p class="toolbar dim">Showing the latest ${plural(items.length, "run")}.
      Days with a dashed border may have older runs.</p>`
    }`;
  }}<//>`;
