import { api, request } from "../api.js";
import { Action, Field } from "../components/action.js";
import { Card, Heading, SegmentedControl, State, Time } from "../components/basics.js";
import { JobName } from "../components/runs.js";
import { PagedTable } from "../components/table.js";
import { runLink } from "../router.js";
import { html } from "../ui.js";

const jobCell = ({ tenant, job, run }) =>
  job ? html`<${JobName} tenant=${tenant} job=${job} href=${run ? runLink(run) : undefined} />` : "–";

const triggerCell = ({ on, task }) => on?.replaceAll("_", " ") ?? (task ? `task ${task}` : "test");

const channelCell = ({ channel, to }) => {
  const text = to?.length ? `${channel} to ${to.join(", ")}` : channel;
  return html`<span title=${text}>${text}</span>`;
};

// Only a retry of its run resends the message of a task that has ended.
const resendButton = ({ id, state, task }) =>
  (task ? state === "waiting" : state !== "delivered") &&
  html`<${Action} key=${id} label="Resend"
    perform=${() => request("POST", api(["notifications", "retry"]), { ids: [id] })} />`;

const COLUMNS = [
  { name: "Created", width: "6.5rem", cell: (notification) => html`<${Time} ms=${notification.created_ms} />` },
  { name: "Job", cell: jobCell },
  { name: "Trigger", width: "8.5rem", cell: triggerCell },
  { name: "Channel", width: "12rem", cell: channelCell },
  { name: "State", width: "8rem", cell: (notification) => html`<${State} of=${notification.state} />` },
  { name: "Attempts", width: "5.5rem", cell: (notification) => notification.attempts },
  { name: "Last error", cell: ({ error }) => html`<span title=${error}>${error ?? "–"}</span>` },
  { name: "Action", width: "9rem", cell: resendButton },
];

export const Notifications = ({ query }) => html`
  <${Heading} title="Notifications">
    <${SegmentedControl} name="only" value=${query.only} choices=${{ "": "All", failed: "Not delivered" }} />
    <${Action} label="Send a test" title="Test a channel"
      perform=${({ channel, tenant }) => request("POST", api(["channels", channel, "test"]), { tenant })}>
      <${Field} label="Channel" name="channel" required />
      <${Field} label="Tenant that has or inherits it, if any" name="tenant" />
    <//>
  <//>
  <${Card}>
    <${PagedTable} label="Notifications" columns=${COLUMNS} parts=${["notifications"]}
      query=${{ failed_only: query.only === "failed" }}
      empty=${"No matching notifications. Set `notify` in a job spec to enable them."} />
  <//>`;
