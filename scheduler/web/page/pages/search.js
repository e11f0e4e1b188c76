import { go, here } from "../address.js";
import { api } from "../api.js";
import { useOnce } from "../live/hooks.js";
import { Card, Empty, Heading, Loaded, Message, Time } from "../parts/basics.js";
import { TenantFilter } from "../parts/filters.js";
import { Table } from "../parts/table.js";
import { html, useLayoutEffect, useState } from "../ui.js";
import { counted, number, sentence } from "../words.js";
import { Histogram } from "./search/histogram.js";
import { Hit } from "./search/hit.js";
import { narrowed, valueOf } from "./search/query.js";

const EXAMPLE = `level:error "connection reset" -retry job:etl-* since:2h`;
const KINDS = { "": "Everything", log: "Output", event: "Events", error: "Failures", audit: "Audit" };
const LEVELS = { "": "All levels", "warn,error": "Warnings and errors", error: "Errors" };
const TIMES = { "": "Any time", "15m": "15 min", "2h": "2 h", "1d": "1 day", "7d": "7 days" };
const GROUPS_SHOWN = 5;

export function Search({ query: { q = "", tenant, from, open, groups } }) {
  const [round, setRound] = useState(0);
  const asked = { query: q, tenant };
  const found = useOnce(api(["search"], { ...asked, page_token: from }), round);
  const submit = (event) => {
    event.preventDefault();
    go(narrowed(event.target.elements.q.value, {}));
    setRound(round + 1);
  };
  const results = (reply) => html`
    ${reply.partial && html`<p class="note wait"><${Message} text=${sentence(reply.partial)} /></p>`}
    ${reply.histogram.length > 1 && html`<${Card}><${Histogram} q=${q} reply=${reply} /><//>`}
    ${reply.groups.length > 0 && html`<${Groups} q=${q} groups=${reply.groups} showsAll=${groups === "all"} />`}
    <${Lines} reply=${reply} asked=${asked} from=${from} open=${open} />`;
  return html`
    <${Heading} title="Search"><${TenantFilter} value=${tenant} /><//>
    <${Box} q=${q} onSubmit=${submit} />
    <div class="facets">
      <${Facet} q=${q} field="kind" choices=${KINDS} />
      <${Facet} q=${q} field="level" choices=${LEVELS} />
      <${Facet} q=${q} field="since" choices=${TIMES} resets=${{ until: "" }} />
    </div>
    <${Loaded} from=${found}>${results}<//>`;
}

/** What somebody has typed stays until the query of the address changes. */
function Box({ q, onSubmit }) {
  const [typed, setTyped] = useState(q);
  useLayoutEffect(() => setTyped(q), [q]);
  return html`<form class="query" role="search" onSubmit=${onSubmit}>
    <input type="search" name="q" aria-label="Query" placeholder=${EXAMPLE} spellcheck=${false} value=${typed}
      onInput=${(event) => setTyped(event.target.value)} />
    <button class="primary">Search</button>
  </form>`;
}

/** Links that set one field in the text of the query, so that people learn the language by using them. */
const Facet = ({ q, field, choices, resets }) => html`<div class="choice" role="group" aria-label=${field}>
  ${Object.entries(choices).map(
    ([value, label]) => html`<a href=${narrowed(q, { ...resets, [field]: value })}
      aria-current=${value === valueOf(q, field)}>${label}</a>`,
  )}
</div>`;

function Groups({ q, groups, showsAll }) {
  const pattern = (group) =>
    html`<a class="id" href=${narrowed(q, { group: group.id })} title=${group.newest.text}>${group.pattern}</a>`;
  const columns = [
    { name: "Error", cell: pattern },
    { name: "Times", width: "6rem", cell: (group) => number(group.lines) },
    { name: "Jobs", width: "12rem", cell: (group) => (group.jobs > 1 ? counted(group.jobs, "job") : group.newest.job) },
    { name: "First", width: "9rem", cell: (group) => html`<${Time} ms=${group.oldest_ms} />` },
    { name: "Last", width: "9rem", cell: (group) => html`<${Time} ms=${group.newest.time_ms} />` },
  ];
  const shown = showsAll ? groups : groups.slice(0, GROUPS_SHOWN);
  const more = shown.length < groups.length && html`<a href=${here({ groups: "all" })}>Show ${groups.length}</a>`;
  return html`<${Card} title="Errors that are alike" tools=${more}>
    <${Table} label="Errors that are alike" columns=${columns} items=${shown} />
  <//>`;
}

function Lines({ reply, asked, from, open }) {
  if (!reply.lines) {
    const text = reply.partial
      ? "No line matches in the part that was searched."
      : "No line matches. A search finds whole words, and `word*` their beginnings.";
    return html`<${Card}><${Empty} text=${text} /><//>`;
  }
  const title = `${reply.partial ? "At least " : ""}${counted(reply.lines, from ? "older line" : "line")}`;
  const tools = html`
    ${from && html`<a href=${here({ from: "", open: "" })}>Newest</a>`}
    ${reply.next_page_token && html`<a href=${here({ from: reply.next_page_token, open: "" })}>Older</a>`}`;
  return html`<${Card} title=${title} tools=${tools}>
    <ol class="hits" aria-label="Lines">
      ${reply.items.map(
        (hit) => html`<${Hit} key=${hit.id} hit=${hit} words=${reply.words} asked=${asked} isOpen=${hit.id === open} />`,
      )}
    </ol>
  <//>`;
}
