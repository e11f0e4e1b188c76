// The newest events of a job, with the runs that have taken them.

import { api } from "../../api.js";
import { useLive } from "../../live/hooks.js";
import { Card, Loaded, State, Time } from "../../parts/basics.js";
import { RunId } from "../../parts/runs.js";
import { Table } from "../../parts/table.js";
import { html } from "../../ui.js";
import { number } from "../../words.js";

const SHOWN = 5;

const whole = (text) => html`<span title=${text}>${text}</span>`;

const COLUMNS = [
  { name: "Came", width: "7rem", cell: (event) => html`<${Time} ms=${event.at_ms} />` },
  { name: "Name", width: "14%", cell: (event) => event.name || "a file" },
  { name: "Id", width: "24%", cell: (event) => whole(event.id) },
  { name: "Data", cell: (event) => whole(event.data) },
  { name: "Run", width: "8rem", cell: ({ run }) => (run ? html`<${RunId} id=${run} />` : html`<${State} of="waiting" />`) },
];

export const hasEvents = (spec) => /^events:/m.test(spec?.yaml ?? "");

export function Events({ job }) {
  const live = useLive(api(["jobs", job.tenant, job.name, "events"]));
  const { waiting, why } = live.data ?? {};
  const table = ({ events }) => html`<${Table} label="Newest events" columns=${COLUMNS} items=${events.slice(0, SHOWN)}
    empty="No event has come yet." />`;
  return html`<${Card} title="Newest events"
    tools=${waiting > 0 && html`<span class="dim">${number(waiting)} waiting: ${why}</span>`}>
    <${Loaded} from=${live}>${table}<//>
  <//>`;
}
