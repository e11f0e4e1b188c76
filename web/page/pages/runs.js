import { Card, Heading } from "../parts/basics.js";
import { TenantFilter } from "../parts/filters.js";
import { RUN_COLUMNS, StateFilter } from "../parts/runs.js";
import { PagedTable } from "../parts/table.js";
import { html } from "../ui.js";

export const Runs = ({ query: { tenant, state } }) => html`
  <${Heading} title="Runs"><${StateFilter} value=${state} /><${TenantFilter} value=${tenant} /><//>
  <${Card}>
    <${PagedTable} label="Runs" columns=${RUN_COLUMNS} parts=${["runs"]} query=${{ tenant, statuses: state }}
      empty=${state ? "No run is in this state." : "Nothing has run yet. `berth job run FILE` starts a run."} />
  <//>`;
