// Tokens. A session cannot create one, because it would outlive the session, so the user enters their own again.

import { api, postWithToken, request } from "../api.js";
import { canViewCluster, hasRole, useCaller } from "../caller.js";
import { Action, Dialog, Field } from "../components/action.js";
import { Message, Time } from "../components/basics.js";
import { ListPage, NAME_COLUMN, NameFields, qualified } from "../components/credentials.js";
import { html, useState } from "../ui.js";

const DAY_MS = 86_400_000;
const OWN_TOKEN_HINT =
  "A browser session alone cannot create tokens. If you did not sign in with a token, use `berth token create`.";

const timeOrNever = (ms) => (ms ? html`<${Time} ms=${ms} />` : html`<span class="dim">never</span>`);

const COLUMNS = [
  NAME_COLUMN,
  { name: "Role", cell: (token) => token.role },
  {
    name: "Created",
    width: "24%",
    cell: (token) => html`<${Time} ms=${token.created_ms} /> <span class="dim">by ${token.by}</span>`,
  },
  { name: "Last used", cell: (token) => timeOrNever(token.last_used_ms) },
  { name: "Expires", cell: (token) => timeOrNever(token.expires_ms) },
];

function Create({ tenant }) {
  const caller = useCaller();
  const [created, setCreated] = useState(null);
  const create = async ({ own, days, ...token }) =>
    setCreated(
      await postWithToken(api(["tokens"]), own.trim(), { ...token, lifetime_ms: days ? days * DAY_MS : null }),
    );
  const roles = ["viewer", "submitter", "admin", "operator"].filter((role) => hasRole(caller, role));
  const close = () => setCreated(null);
  return html`
    <${Action} label="Create token" kind="primary" requiredRole="admin" title="Create a token" perform=${create}>
      <${NameFields} tenant=${tenant}>${canViewCluster(caller) && html`<option value="">All tenants</option>`}<//>
      <div class="columns">
        <${Field} label="Role" name="role">${roles.map((role) => html`<option>${role}</option>`)}<//>
        <${Field} label="Lifetime in days" name="days" type="number" min="1" placeholder="As long as your token" />
      </div>
      <${Field} label="Your own token" name="own" type="password" required autocomplete="off"
        hint=${html`<${Message} text=${OWN_TOKEN_HINT} />`} />
    <//>
    ${
      created &&
      html`<${Dialog} title="Token created" onClose=${close} onSubmit=${() => {}}>
        <${Field} label="New token" value=${created.token} readonly onFocus=${({ target }) => target.select()}
          hint="Copy it now. It is not shown again." />
      <//>`
    }`;
}

export function Tokens({ query }) {
  const [alsoRevoked, setAlsoRevoked] = useState([]);
  const cascaded = new Set();
  const revoke = async ({ tenant, name }, { keep }) => {
    // It went with a selected token that had created it.
    if (cascaded.has(qualified({ tenant, name }))) return;
    const reply = await request("DELETE", api(["tokens", name], { tenant, keep_created: Boolean(keep) }));
    reply.also_revoked.forEach((name) => cascaded.add(name));
    setAlsoRevoked((names) => [...names, ...reply.also_revoked]);
  };
  const form = html`<p>This takes effect at once, and also revokes the tokens that were created with them.</p>
    <label><input type="checkbox" name="keep" /> Keep the tokens that were created with them</label>`;
  const actions = [{ label: "Revoke", kind: "danger", requiredRole: "admin", form, perform: revoke }];
  return html`
    <${ListPage} title="Tokens" list="tokens" query=${query} columns=${COLUMNS} empty="No tokens yet."
      bulk=${{ noun: "token", id: qualified, actions }}><${Create} tenant=${query.tenant} /><//>
    ${alsoRevoked.length > 0 && html`<p class="note wait" role="status">Also revoked: ${alsoRevoked.join(", ")}</p>`}`;
}
