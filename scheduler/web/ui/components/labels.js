// A job's description, owner and labels, and the filter that selects by label.

import { path } from "../api.js";
import { navigate, withQuery } from "../router.js";
import { html } from "../ui.js";

/** Each label links to the jobs or services that have it. */
export const Labels = ({ of, section = "jobs" }) =>
  Object.entries(of)
    .map(([key, value]) => `${key}=${value}`)
    .map((selector) => html`<a href=${path([section], { selector })}><code>${selector}</code></a>${" "}`);

export const About = ({ job: { description, owner, labels }, section }) =>
  (description || owner || Object.keys(labels).length > 0) &&
  html`<section aria-label="About">
    ${description && html`<p><bdi>${description}</bdi></p>`}
    <p>${owner && html`<span class="dim">Owner: <bdi>${owner}</bdi> </span>`}<${Labels} of=${labels}
      section=${section} /></p>
  </section>`;

/** Applies on Enter, because a half-typed selector is invalid. */
export const SelectorFilter = ({ value = "" }) => html`<input key=${value} aria-label="Label selector"
  placeholder="Labels: team=data" defaultValue=${value}
  onChange=${(event) => navigate(withQuery({ selector: event.target.value.trim() }))} />`;
