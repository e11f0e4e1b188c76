// What the pages of lineage, repairs, jobs and runs share.

import { traceLink } from "../address.js";
import { api } from "../api.js";
import { useOnce } from "../live/hooks.js";
import { html } from "../ui.js";
import { counted } from "../words.js";

/** A link to the lineage of a job or of another `subject`, if the job declares data. */
export function LineageLink({ tenant, job, version, subject = `${tenant}/${job}` }) {
  const { data } = useOnce(api(["stages"], { tenant }), version);
  const declares = data?.items.some((stage) => stage.tenant === tenant && stage.job === job);
  return declares && html`<a class="button" href=${traceLink(subject)}>Show lineage</a>`;
}

export const Hidden = ({ count }) =>
  count > 0 && html`<p class="foot dim">And ${counted(count, "window")} of tenants that you do not see.</p>`;
