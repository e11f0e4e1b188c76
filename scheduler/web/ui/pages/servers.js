import { api } from "../api.js";
import { Card, ErrorMessage, Heading, Loaded, Properties, State } from "../components/basics.js";
import { Table } from "../components/table.js";
import { bytes, duration, number, timestamp } from "../format.js";
import { useLive } from "../live/hooks.js";
import { html } from "../ui.js";

const REACHABILITY = { true: "reachable", false: "unreachable", null: "unknown" };

const memberStatus = ({ reachable, healthy }) => (reachable && !healthy ? "unhealthy" : REACHABILITY[reachable]);

const COLUMNS = [
  { name: "ID", width: "7rem", cell: (member) => member.id },
  { name: "Role", cell: ({ role }) => (role === "leader" ? html`<b>${role}</b>` : role) },
  { name: "Status", cell: (member) => html`<${State} of=${memberStatus(member)} />` },
  { name: "Client address", cell: (member) => member.client_address ?? "–" },
  { name: "Peer address", cell: (member) => member.address },
  { name: "Match index", cell: ({ match_index }) => (match_index === null ? "–" : number(match_index)) },
];

const lag = (ms) => (ms === null ? "unknown" : duration(ms));

const STANDBY_COLUMNS = [
  { name: "ID", width: "7rem", cell: (standby) => standby.id },
  { name: "Status", cell: ({ reachable }) => html`<${State} of=${REACHABILITY[reachable]} />` },
  { name: "Entries behind", cell: ({ lag_entries }) => (lag_entries === null ? "unknown" : number(lag_entries)) },
  { name: "Log lag", cell: (standby) => lag(standby.lag_ms) },
  { name: "Blob lag", cell: (standby) => lag(standby.blob_lag_ms) },
];

function Standbys() {
  const { data } = useLive(api(["standbys"], { stale_ok: true }));
  if (!data?.items.length) return null;
  return html`
    <${Card} title=${data.switching_over ? "Standbys (switchover in progress)" : "Standbys"}>
      <${Table} label="Standbys" columns=${STANDBY_COLUMNS} items=${data.items} />
    <//>`;
}

const properties = (status) => ({
  ID: status.member_id,
  Version: status.version,
  Uptime: duration(status.uptime_ms),
  Term: status.term,
  "Commit index": number(status.commit_index),
  "Applied index": number(status.applied_index),
  "Feature level": status.feature_level,
  "Run history size": status.retention && `${bytes(status.retention.used_bytes)} of ${bytes(status.retention.bytes)}`,
  "Maintenance until": status.maintenance_until_ms && timestamp(status.maintenance_until_ms),
  Cluster: html`<code>${status.cluster_id}</code>`,
});

export function Servers() {
  const status = useLive(api(["status"]));
  const members = useLive(api(["members"]));
  return html`
    <${Heading} title="Servers" />
    ${status.data?.alarms.map((message) => html`<${ErrorMessage} error=${{ message }} />`)}
    <${Card} title="All servers">
      <${Loaded} from=${members}>
        ${({ items }) => html`<${Table} label="All servers" columns=${COLUMNS} items=${items} empty="No known servers." />`}
      <//>
    <//>
    <${Standbys} />
    <${Card} title="This server">
      <${Loaded} from=${status}>${(data) => html`<${Properties} of=${properties(data)} />`}<//>
    <//>`;
}
