import { Card, Elapsed, Heading, SegmentedControl, State, Time } from "../components/basics.js";
import { TenantFilter } from "../components/filters.js";
import { PagedTable } from "../components/table.js";
import { capitalize, number } from "../format.js";
import { batchLink } from "../router.js";
import { html } from "../ui.js";
import { JOB, Progress } from "./batch/jobs.js";

const NO_BATCHES = "No batches yet. Start a backfill from a job's page, or trace a window in Lineage to repair it.";

const link = ({ id, kind }) => html`<a href=${batchLink(id)}>${capitalize(kind)} ${id}</a>`;
const progress = (batch) =>
  html`<${Progress} of=${batch}>${number(batch.succeeded + batch.skipped)} of ${number(batch.total)}<//>`;

const COLUMNS = [
  { name: "Batch", width: "7rem", cell: link },
  JOB,
  { name: "Range", width: "15.5rem", cell: ({ range }) => html`<span title=${range}>${range}</span>` },
  { name: "State", width: "8rem", cell: (batch) => html`<${State} of=${batch.state} />` },
  { name: "Done", cell: progress },
  { name: "Started", width: "6rem", cell: (batch) => html`<${Time} ms=${batch.created_ms} />` },
  {
    name: "Duration",
    width: "6rem",
    cell: (batch) => html`<${Elapsed} from=${batch.created_ms} until=${batch.ended_ms} />`,
  },
  { name: "Started by", width: "9rem", cell: (batch) => batch.by },
];

export function Batches({ query: { tenant, kind } }) {
  return html`
    <${Heading} title="Batches">
      <${SegmentedControl} name="kind" value=${kind} choices=${{ "": "All", backfill: "Backfills", repair: "Repairs" }} />
      <${TenantFilter} value=${tenant} />
    <//>
    <${Card}>
      <${PagedTable} label="Batches" columns=${COLUMNS} parts=${["batches"]} query=${{ tenant, kind }}
        empty=${NO_BATCHES} />
    <//>`;
}
