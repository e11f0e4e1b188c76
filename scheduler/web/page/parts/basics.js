// Small parts that all pages use.

import { here } from "../address.js";
import { useNow } from "../live/hooks.js";
import { html, useEffect } from "../ui.js";
import { amount, instant, relative, sentence, span, tone } from "../words.js";

export const percent = (part, whole) => `${Math.max(0, Math.min(100, (100 * part) / whole || 0))}%`;

export const State = ({ of, kind = tone(of) }) => html`<span class="state ${kind}">${of.replaceAll("_", " ")}</span>`;

export function Time({ ms }) {
  const now = useNow();
  return ms ? html`<span title=${instant(ms)}>${relative(ms, now)}</span>` : "–";
}

export function Lasted({ from, until }) {
  const now = useNow(!until);
  return span((until ?? now) - from);
}

/** The top of a page. Its children are actions and filters. */
export function Heading({ title, above, state, children }) {
  useEffect(() => void (document.title = [title, state, "Berth"].filter(Boolean).join(" · ")), [title, state]);
  return html`<div class="heading">
    ${above && html`<p class="above">${above}</p>`}
    <h1>${title}</h1>
    <span role="status">${state && html`<${State} of=${state} />`}</span>
    <div class="tools">${children}</div>
  </div>`;
}

export const Card = ({ title, tools, children }) => html`<section class="card">
  ${title && html`<header><h2>${title}</h2><div class="tools">${tools}</div></header>`}
  ${children}
</section>`;

/** A message of the servers. They write commands between backticks. */
export const Message = ({ text }) => text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

export const Empty = ({ text }) => html`<p class="empty"><${Message} text=${text} /></p>`;

export const Problem = ({ error }) =>
  error && html`<p class="note bad" role="alert"><${Message} text=${sentence(error.message)} /></p>`;

/** Shows `children(data)` once the data of a hook is there. */
export function Loaded({ from: { data, error }, children }) {
  if (data) return children(data);
  return error ? html`<${Problem} error=${error} />` : html`<p class="empty" aria-busy="true">Loading…</p>`;
}

/** Names with their values. Those without a value are left out. */
export const Facts = ({ of }) => html`<dl class="facts">
  ${Object.entries(of).map(
    ([name, value]) => (value || value === 0) && html`<div><dt>${name}</dt><dd>${value}</dd></div>`,
  )}
</dl>`;

/** Links that set one value of the query. `choices` has their labels by value. */
export const Choice = ({ name, value = "", choices }) => html`<div class="choice" role="group" aria-label=${name}>
  ${Object.entries(choices).map(
    ([choice, label]) => html`<a href=${here({ [name]: choice })} aria-current=${choice === value}>${label}</a>`,
  )}
</div>`;

export const Bar = ({ part, whole }) =>
  html`<span class="bar"><span style=${{ width: percent(part, whole) }} /></span>`;

/** How much of a resource is used. Without a limit, the bar is the share of `scale`. */
export function Use({ resource, used, limit, scale }) {
  const whole = limit[resource] ?? scale?.[resource];
  const of = resource in limit ? ` of ${amount(resource, whole)}` : ", no limit";
  return html`<span class="use">
    <span>${amount(resource, used[resource])}<span class="dim">${of}</span></span>
    ${whole > 0 && html`<${Bar} part=${used[resource]} whole=${whole} />`}
  </span>`;
}
