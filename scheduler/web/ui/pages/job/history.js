// The history of a job, as a grid or as charts. Both come from one request.

import { api } from "../../api.js";
import { Card, Empty, Loaded, SegmentedControl } from "../../components/basics.js";
import { TextFilter } from "../../components/filters.js";
import { plural } from "../../format.js";
import { useLive } from "../../live/hooks.js";
import { withQuery } from "../../router.js";
import { html } from "../../ui.js";
import { Charts } from "./charts.js";
import { Grid, failuresOf } from "./grid.js";

const RUNS_DEFAULT = 30;
const SIZES = { "": `${RUNS_DEFAULT} runs`, more: "100 runs" };

export const useGrid = ([, tenant, job], { tab, runs, before }) =>
  useLive(
    (!tab || tab === "charts") &&
      api(["jobs", tenant, job, "grid"], { page_size: runs ? 100 : RUNS_DEFAULT, page_token: before }),
  );

export function History({ live, query }) {
  const { columns, next_page_token: older } = live.data ?? {};
  const tools = html`
    ${older && html`<a class="button" href=${withQuery({ before: older })}>Older</a>`}
    ${query.before && html`<a class="button" href=${withQuery({ before: "" })}>Latest</a>`}
    <${TextFilter} label="Filter tasks" value=${query.q} />
    <${SegmentedControl} name="only" value=${query.only} choices=${{ "": "All tasks", failed: "With failures" }} />
    <${SegmentedControl} name="runs" value=${query.runs} choices=${SIZES} />`;
  const content = (grid) => {
    if (!columns.length) return html`<${Empty} text="No runs yet." />`;
    const isShown = (row) =>
      grid.tasks[row].includes(query.q?.toLowerCase() ?? "") && (!query.only || failuresOf(grid, row));
    return html`<${query.tab ? Charts : Grid} key=${[query.q, query.only].join()} grid=${grid}
      rows=${[...grid.tasks.keys()].filter(isShown)} />`;
  };
  const title = columns?.length ? plural(columns.length, query.before ? "earlier run" : "recent run") : "History";
  return html`<${Card} title=${title} tools=${tools}><${Loaded} from=${live}>${content}<//><//>`;
}
