import { here, jobLink, runLink } from "../../address.js";
import { api } from "../../api.js";
import { useOnce } from "../../live/hooks.js";
import { Problem } from "../../parts/basics.js";
import { html } from "../../ui.js";
import { instant, shortId, taskName } from "../../words.js";
import { narrowed } from "./query.js";

const CONTEXT_LINES = 10;
const TONES = { error: "bad", warn: "wait" };

/** The text with the words of the query marked. */
const marked = (text, words) =>
  text
    .split(/([\p{L}\p{N}]+)/u)
    .map((part) => (words.some((word) => part.toLowerCase().startsWith(word)) ? html`<mark>${part}</mark>` : part));

/** One line, where it comes from, and while it is open the lines around it. */
export function Hit({ hit, words, asked, isOpen }) {
  const alone = isOpen && api(["search"], { ...asked, page_token: hit.id, page_size: 1, context: CONTEXT_LINES });
  const { data, error } = useOnce(alone);
  const { before = [], after = [] } = data?.items.find(({ id }) => id === hit.id) ?? {};
  const around = (lines) => lines.length > 0 && html`<pre class="dim">${lines.join("\n")}</pre>`;
  const { tenant, job, run, task, index, attempt, node } = hit;
  const at = hit.stream && `${hit.stream}:${hit.offset}`;
  const place = `${shortId(run)} ${taskName({ name: task, index, array: index !== null })}`;
  return html`<li class=${TONES[hit.level]} aria-current=${isOpen}>
    <p class="dim">
      <span>${instant(hit.time_ms)}</span>
      ${job ? html`<a href=${jobLink(tenant, job)}>${tenant}/${job}</a>` : tenant}
      ${run && html`<a class="id" href=${runLink(run, task ? { task, index, attempt, at } : {})}>${place}</a>`}
      ${attempt > 1 && html`<span>attempt ${attempt}</span>`}
      ${node && html`<a href=${narrowed(asked.query, { node })} title="Only this node">${node}</a>`}
      <span>${hit.stream || hit.kind}</span>
      ${hit.stream && html`<a href=${here({ open: isOpen ? "" : hit.id })} aria-expanded=${isOpen}>Context</a>`}
    </p>
    ${around(before)}
    <pre>${marked(hit.text, words)}</pre>
    ${around(after)}
    <${Problem} error=${error} />
  </li>`;
}
