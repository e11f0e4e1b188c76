import { Card, Heading } from "../parts/basics.js";
import { TenantFilter } from "../parts/filters.js";
import { RUN_COLUMNS, StateFilter } from "../parts/runs.js";
import { PagedTable } from "../parts/table.js";
import { html } from "../ui.js";

export const Runs = ({ query: { tenant, state } }) => html`
  <${Heading} title="Runs"><${StateFilter} value=${state} /><${TenantFilter} value=${tenant} /><//>
  <${Card}>
    ${
      state === "waiting" &&
      html`<p class="toolbar dim">A run whose tasks wait for a node counts as running.
        <a href="/tenants">Show the queue</a></p>`
    }
    <${PagedTable} label="Runs" columns=${RUN_COLUMNS} parts=${["runs"]} query=${{ tenant, statuses: state }}
      empty=${state ? "No run is in this state." : "Nothing has run yet. `berth job run FILE` starts a run."} />
  <//>`;
