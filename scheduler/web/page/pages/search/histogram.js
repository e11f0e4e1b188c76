import { percent } from "../../parts/basics.js";
import { html } from "../../ui.js";
import { counted, instant, span } from "../../words.js";
import { narrowed } from "./query.js";

const BARS_MIN = 60;

const exact = (ms) => new Date(ms).toISOString().replace(".000", "");

/** When the lines were written. A click on a bar narrows the search to its time; with keys, people type `since:`. */
export function Histogram({ q, reply: { histogram, bar_ms } }) {
  const until = histogram.at(-1).from_ms + bar_ms;
  const from = Math.min(histogram[0].from_ms, until - BARS_MIN * bar_ms);
  const highest = histogram.reduce((one, other) => (other.lines > one.lines ? other : one));
  const words = (bar) => `${instant(bar.from_ms)}: ${counted(bar.lines, "line")}, ${counted(bar.errors, "error")}`;
  const draw = (bar) => html`<a tabindex="-1" title=${words(bar)}
    href=${narrowed(q, { since: exact(bar.from_ms), until: exact(bar.from_ms + bar_ms) })}
    style=${{ left: percent(bar.from_ms - from, until - from), width: percent(bar_ms, until - from) }}>
    ${bar.lines > bar.errors && html`<span class="busy" style=${{ height: percent(bar.lines - bar.errors, highest.lines) }} />`}
    ${bar.errors > 0 && html`<span class="bad" style=${{ height: percent(bar.errors, highest.lines) }} />`}
  </a>`;
  return html`<figure class="histogram">
    <div aria-hidden="true">${histogram.map(draw)}</div>
    <figcaption class="dim">
      <span>${instant(from)}</span>
      <span>A bar is ${span(bar_ms)}. The highest is at ${words(highest)}</span>
      <span>${instant(until)}</span>
    </figcaption>
  </figure>`;
}
