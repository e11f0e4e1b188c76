import { Field, formValues } from "../components/action.js";
import { ErrorMessage } from "../components/basics.js";
import { useFetch } from "../live/hooks.js";
import { beginSso } from "../sso.js";
import { html, useState } from "../ui.js";

export function SignIn({ error, onSignIn }) {
  const { accepts_tokens: acceptsTokens, accepts_sso: acceptsSso } = useFetch("/v1/session").data ?? {};
  const [ssoError, setSsoError] = useState(null);
  const startSso = (event) => beginSso(event.target.form.elements.tenant.value.trim()).catch(setSsoError);
  const submit = (event) => {
    event.preventDefault();
    setSsoError(null);
    onSignIn({ token: formValues(event.target).token });
  };
  return html`<main class="sign-in"><form class="card" onSubmit=${submit}>
    <img src="/ui/icon.svg" alt="" width="44" height="44" />
    <h1>Sign in to Berth</h1>
    <${ErrorMessage} error=${ssoError ?? error} />
    ${
      acceptsSso &&
      html`
        <${Field} label="Tenant (optional)" name="tenant" autocomplete="off" />
        <button type="button" class="primary" onClick=${startSso}>Use single sign-on</button>`
    }
    ${
      acceptsTokens &&
      html`
        <${Field} label="Token" name="token" type="password" autocomplete="current-password"
          placeholder="berth_…" required />
        <button class=${acceptsSso ? null : "primary"}>Sign in</button>`
    }
    <p class="dim">Run <code>berth ui</code> in a terminal to get a login link.</p>
    <a href="/docs/" target="_self">Documentation</a>
  </form></main>`;
}
