import { useOnce } from "../live/hooks.js";
import { Field, formValues } from "../parts/action.js";
import { Problem } from "../parts/basics.js";
import { html } from "../ui.js";

export function SignIn({ error, enter }) {
  const takesTokens = useOnce("/v1/session").data?.takes_tokens;
  const submit = (event) => {
    event.preventDefault();
    enter(formValues(event.target));
  };
  return html`<main class="sign-in"><form class="card" onSubmit=${submit}>
    <img src="/page/icon.svg" alt="" width="44" height="44" />
    <h1>Sign in to Berth</h1>
    <${Problem} error=${error} />
    ${
      takesTokens &&
      html`
        <${Field} label="Token" name="token" type="password" autocomplete="current-password"
          placeholder="berth_…" required />
        <button class="primary">Sign in</button>`
    }
    <p class="dim"><code>berth ui</code> in a terminal gives you a link that signs in.</p>
    <a href="/docs/" target="_self">Documentation</a>
  </form></main>`;
}
