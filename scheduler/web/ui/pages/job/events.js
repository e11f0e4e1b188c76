// The most recent events of a job, and the runs that consumed them.

import { api } from "../../api.js";
import { Card, Loaded, State, Time } from "../../components/basics.js";
import { RunId } from "../../components/runs.js";
import { Table } from "../../components/table.js";
import { number } from "../../format.js";
import { useLive } from "../../live/hooks.js";
import { html } from "../../ui.js";

const SHOWN = 5;

const withTooltip = (text) => html`<span title=${text}>${text}</span>`;

const COLUMNS = [
  { name: "Received", width: "7rem", cell: (event) => html`<${Time} ms=${event.at_ms} />` },
  { name: "Name", width: "14%", cell: (event) => event.name || "file" },
  { name: "ID", width: "24%", cell: (event) => withTooltip(event.id) },
  { name: "Data", cell: (event) => withTooltip(event.data) },
  {
    name: "Run",
    width: "8rem",
    cell: ({ run }) => (run ? html`<${RunId} id=${run} />` : html`<${State} of="waiting" />`),
  },
];

export const hasEvents = (spec) => /^events:/m.test(spec?.yaml ?? "");

/** @param {Props<{ job: Schemas["JobView"] }>} props */
export function Events({ job }) {
  const live = useLive(api(["jobs", job.tenant, job.name, "events"]));
  const { waiting, wait_reason } = live.data ?? {};
  const table = ({ events }) => html`<${Table} label="Recent events" columns=${COLUMNS} items=${events.slice(0, SHOWN)}
    empty="No events yet." />`;
  return html`<${Card} title="Recent events"
    tools=${waiting > 0 && html`<span class="dim">${number(waiting)} waiting: ${wait_reason}</span>`}>
    <${Loaded} from=${live}>${table}<//>
  <//>`;
}
