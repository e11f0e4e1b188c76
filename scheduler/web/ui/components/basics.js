// Basic components shared by all pages.

import { amount, capitalize, duration, relative, timestamp, tone } from "../format.js";
import { useNow } from "../live/hooks.js";
import { withQuery } from "../router.js";
import { html, useEffect } from "../ui.js";

export const percent = (part, whole) => `${Math.max(0, Math.min(100, (100 * part) / whole || 0))}%`;

export const State = ({ of, kind = tone(of) }) => html`<span class="state ${kind}">${of.replaceAll("_", " ")}</span>`;

export function Time({ ms }) {
  const now = useNow();
  return ms ? html`<span title=${timestamp(ms)}>${relative(ms, now)}</span>` : "–";
}

export function Elapsed({ from, until }) {
  const now = useNow(!until);
  return duration((until ?? now) - from);
}

/** The page header. Its children are actions and filters. */
export function Heading({ title, breadcrumbs, state, children }) {
  useEffect(() => void (document.title = [title, state, "Berth"].filter(Boolean).join(" · ")), [title, state]);
  return html`<div class="heading">
    ${breadcrumbs && html`<p class="breadcrumbs">${breadcrumbs}</p>`}
    <h1>${title}</h1>
    <span role="status">${state && html`<${State} of=${state} />`}</span>
    <div class="tools">${children}</div>
  </div>`;
}

export const Card = ({ title, tools, children }) => html`<section class="card">
  ${title && html`<header><h2>${title}</h2><div class="tools">${tools}</div></header>`}
  ${children}
</section>`;

/** Renders a server message, formatting text between backticks as code. */
export const Message = ({ text }) =>
  text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

export const Empty = ({ text }) => html`<p class="empty"><${Message} text=${text} /></p>`;

export const ErrorMessage = ({ error }) =>
  error &&
  html`<div class="note bad" role="alert">
    <${Message} text=${capitalize(error.message)} />
    ${error.details && html`<ul>${error.details.map((text) => html`<li><${Message} text=${text} /></li>`)}</ul>`}
  </div>`;

/** Renders `children(data)` once a hook's data has loaded. */
export function Loaded({ from: { data, error }, children }) {
  if (data) return children(data);
  return error ? html`<${ErrorMessage} error=${error} />` : html`<p class="empty" aria-busy="true">Loading…</p>`;
}

/** A definition list. Entries without a value are omitted. */
export const Properties = ({ of }) => html`<dl class="properties">
  ${Object.entries(of).map(
    ([name, value]) => (value || value === 0) && html`<div><dt>${name}</dt><dd>${value}</dd></div>`,
  )}
</dl>`;

/** Links that set one query parameter. `choices` maps values to labels. */
export const SegmentedControl = ({
  name,
  value = "",
  choices,
  kind = "segmented",
}) => html`<div class=${kind} role="group" aria-label=${name}>
  ${Object.entries(choices).map(
    ([choice, label]) => html`<a href=${withQuery({ [name]: choice })} aria-current=${choice === value}>${label}</a>`,
  )}
</div>`;

export const Tabs = (props) => html`<${SegmentedControl} kind="tabs" ...${props} />`;

export const Bar = ({ part, whole }) =>
  html`<span class="bar"><span style=${{ width: percent(part, whole) }} /></span>`;

/** Usage of one resource. Without a limit, the bar is relative to `scale`. */
export function Usage({ resource, used, limit, scale }) {
  const whole = limit[resource] ?? scale?.[resource];
  const of = resource in limit ? ` of ${amount(resource, whole)}` : ", no limit";
  return html`<span class="usage">
    <span>${amount(resource, used[resource])}<span class="dim">${of}</span></span>
    ${whole > 0 && html`<${Bar} part=${used[resource]} whole=${whole} />`}
  </span>`;
}
