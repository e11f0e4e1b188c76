// Lineage components shared by the lineage, repair, job and run pages.

import { api, requestAll } from "../api.js";
import { plural } from "../format.js";
import { useFetch } from "../live/hooks.js";
import { traceLink } from "../router.js";
import { html } from "../ui.js";

/** Links to the lineage of a job or another `subject`, if the job declares data. */
export function LineageLink({ tenant, job, version, subject = `${tenant}/${job}` }) {
  const load = async () => ({ items: await requestAll(["datasets"], { tenant }), next_page_token: null });
  const { data } = useFetch(api(["datasets"], { tenant }), version, load);
  const declares = data?.items.some((dataset) => dataset.tenant === tenant && dataset.job === job);
  return declares && html`<a class="button" href=${traceLink(subject)}>Show lineage</a>`;
}

export const HiddenWindows = ({ count }) =>
  count > 0 && html`<p class="footer dim">And ${plural(count, "window")} in tenants that you cannot access.</p>`;
