import { runLink } from "../address.js";
import { api, request } from "../api.js";
import { Action, Field } from "../parts/action.js";
import { Card, Choice, Heading, State, Time } from "../parts/basics.js";
import { JobName } from "../parts/runs.js";
import { PagedTable } from "../parts/table.js";
import { html } from "../ui.js";

const about = ({ tenant, job, run }) =>
  job ? html`<${JobName} tenant=${tenant} job=${job} href=${run ? runLink(run) : undefined} />` : "–";

const again = ({ id, state }) =>
  state !== "delivered" &&
  html`<${Action} key=${id} label="Send again"
    perform=${() => request("POST", api(["notices", "retry"]), { ids: [id] })} />`;

const COLUMNS = [
  { name: "Made", width: "6.5rem", cell: (notice) => html`<${Time} ms=${notice.made_ms} />` },
  { name: "About", cell: about },
  { name: "Occasion", width: "8.5rem", cell: (notice) => notice.on.replaceAll("_", " ") },
  { name: "Channel", width: "8rem", cell: (notice) => notice.channel },
  { name: "State", width: "8rem", cell: (notice) => html`<${State} of=${notice.state} />` },
  { name: "Tries", width: "4.5rem", cell: (notice) => notice.tries },
  { name: "Last error", cell: ({ error }) => html`<span title=${error}>${error ?? "–"}</span>` },
  { name: "Action", width: "9rem", cell: again },
];

export const Notifications = ({ query }) => html`
  <${Heading} title="Notifications">
    <${Choice} name="only" value=${query.only} choices=${{ "": "All", failed: "Not delivered" }} />
    <${Action} label="Send a test" title="Test a channel"
      perform=${({ channel }) => request("POST", api(["channels", channel, "test"]))}>
      <${Field} label="Channel" name="channel" required />
    <//>
  <//>
  <${Card}>
    <${PagedTable} label="Notices" columns=${COLUMNS} parts=${["notices"]}
      query=${{ failed_only: query.only === "failed" }}
      empty=${"There are no such notices. `notify` in a spec says who is told about a job."} />
  <//>`;
