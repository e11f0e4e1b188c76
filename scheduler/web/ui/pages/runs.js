import { Card, Heading } from "../components/basics.js";
import { TenantFilter } from "../components/filters.js";
import { SelectorFilter } from "../components/labels.js";
import { RUN_ACTIONS, RUN_COLUMNS, StateFilter } from "../components/runs.js";
import { PagedTable } from "../components/table.js";
import { html } from "../ui.js";

export const Runs = ({ query: { tenant, state, selector } }) => html`
  <${Heading} title="Runs">
    <${StateFilter} value=${state} /><${SelectorFilter} value=${selector} /><${TenantFilter} value=${tenant} />
  <//>
  <${Card}>
    ${
      state === "waiting" &&
      html`<p class="toolbar dim">Runs whose tasks are waiting for a node count as running.
        <a href="/tenants">Show the queue</a></p>`
    }
    <${PagedTable} label="Runs" columns=${RUN_COLUMNS} parts=${["runs"]} query=${{ tenant, selector, statuses: state }}
      bulk=${RUN_ACTIONS}
      empty=${state || selector ? "No matching runs." : "No runs yet. Start one with `berth job run FILE`."} />
  <//>`;
