import { repairLink } from "../address.js";
import { api } from "../api.js";
import { useLive } from "../live/hooks.js";
import { Card, Heading, Lasted, Loaded, State, Time } from "../parts/basics.js";
import { TenantFilter } from "../parts/filters.js";
import { Table } from "../parts/table.js";
import { html } from "../ui.js";
import { number } from "../words.js";
import { JOB, Progress } from "./repair/jobs.js";

const NO_REPAIRS = "There are no repairs. Trace a window in Lineage to repair it, or use `berth repair JOB --window DAY`.";

const made = (repair) => html`<${Progress} of=${repair}>${number(repair.rebuilt)} of ${number(repair.windows)}<//>`;

const COLUMNS = [
  { name: "Repair", width: "7rem", cell: ({ id }) => html`<a href=${repairLink(id)}>Repair ${id}</a>` },
  JOB,
  { name: "Windows", width: "15.5rem", cell: (repair) => repair.window },
  { name: "State", width: "8rem", cell: (repair) => html`<${State} of=${repair.state} />` },
  { name: "Made", cell: made },
  { name: "Began", width: "6rem", cell: (repair) => html`<${Time} ms=${repair.created_ms} />` },
  { name: "Took", width: "6rem", cell: (repair) => html`<${Lasted} from=${repair.created_ms} until=${repair.ended_ms} />` },
  { name: "By", width: "9rem", cell: (repair) => repair.by },
];

export function Repairs({ query: { tenant } }) {
  const repairs = useLive(api(["repairs"], { tenant }));
  const table = ({ items }) => html`<${Table} label="Repairs" columns=${COLUMNS} items=${items} empty=${NO_REPAIRS} />`;
  return html`
    <${Heading} title="Repairs" above=${html`<a href="/lineage">Lineage</a>`}><${TenantFilter} value=${tenant} /><//>
    <${Card}><${Loaded} from=${repairs}>${table}<//><//>`;
}
