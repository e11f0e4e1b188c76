import { api } from "../api.js";
import { useLive } from "../live/hooks.js";
import { Card, Facts, Heading, Loaded, Problem, State } from "../parts/basics.js";
import { Table } from "../parts/table.js";
import { html } from "../ui.js";
import { bytes, instant, number, span } from "../words.js";

const CONTACT = { true: "reachable", false: "unreachable", null: "unknown" };

const COLUMNS = [
  { name: "Member", width: "7rem", cell: (member) => member.id },
  { name: "Role", cell: ({ role }) => (role === "leader" ? html`<b>${role}</b>` : role) },
  { name: "Contact", cell: (member) => html`<${State} of=${CONTACT[member.reachable]} />` },
  { name: "For clients", cell: (member) => member.client_address ?? "–" },
  { name: "For servers", cell: (member) => member.address },
  { name: "Has the log up to", cell: ({ match_index }) => (match_index === null ? "–" : number(match_index)) },
];

const facts = (status) => ({
  Member: status.member_id,
  Release: status.version,
  "Up for": span(status.uptime_ms),
  Term: status.term,
  Committed: number(status.commit_index),
  Applied: number(status.applied_index),
  "Feature level": status.feature_level,
  "Details of runs": status.keep && `${bytes(status.keep.used_bytes)} of ${bytes(status.keep.bytes)}`,
  "Outage announced until": status.hold_until_ms && instant(status.hold_until_ms),
  Cluster: html`<code>${status.cluster_id}</code>`,
});

export function Servers() {
  const status = useLive(api(["status"]));
  const members = useLive(api(["members"]));
  return html`
    <${Heading} title="Servers" />
    ${status.data?.alarms.map((message) => html`<${Problem} error=${{ message }} />`)}
    <${Card} title="Members">
      <${Loaded} from=${members}>
        ${({ items }) => html`<${Table} label="Members" columns=${COLUMNS} items=${items} empty="None is known." />`}
      <//>
    <//>
    <${Card} title="The server that answers">
      <${Loaded} from=${status}>${(data) => html`<${Facts} of=${facts(data)} />`}<//>
    <//>`;
}
