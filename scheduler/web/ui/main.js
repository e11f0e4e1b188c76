// Entry point: signs in, and then renders the layout. The URL is preserved, so deep links survive the sign-in.

import { CSRF_KEY, SIGNED_OUT, csrfToken, request, signIn } from "./api.js";
import { Caller } from "./caller.js";
import { Layout } from "./layout.js";
import { SignIn } from "./pages/sign-in.js";
import { useEvent } from "./router.js";
import { takeSsoRedirect } from "./sso.js";
import { html, render, useLayoutEffect, useState } from "./ui.js";

const SESSION_ENDED = { message: "Your session has ended. Sign in again to continue." };

/** Removes the one-time login code from the URL and returns it. */
function takeCode() {
  const code = new URLSearchParams(location.hash.slice(1)).get("code");
  if (code) history.replaceState(null, "", location.href.split("#")[0]);
  return code && { code };
}

/** Returns `{ caller }` or `{ error }`. Reopening a used login link does not end its session. */
async function authenticate(credentials) {
  const signInError = credentials && (await signIn(credentials).catch((error) => error));
  if (!csrfToken()) return { error: signInError };
  try {
    return { caller: await request("GET", "/v1/whoami") };
  } catch (error) {
    return { error: signInError ?? (error.status === 401 ? SESSION_ENDED : error) };
  }
}

function App() {
  const [state, setState] = useState(null);
  const startSession = (credentials) => void authenticate(credentials).then(setState);
  useLayoutEffect(() => {
    try {
      startSession(takeSsoRedirect() ?? takeCode());
    } catch (error) {
      setState({ error });
    }
  }, []);
  useEvent("hashchange", () => startSession(takeCode()));
  useEvent("storage", (event) => event.key === CSRF_KEY && startSession());
  useEvent(SIGNED_OUT, () => state?.caller && setState({ error: SESSION_ENDED }));
  if (!state) return null;
  if (!state.caller) return html`<${SignIn} error=${state.error} onSignIn=${startSession} />`;
  return html`<${Caller.Provider} value=${state.caller}><${Layout} key=${state.caller.subject} /><//>`;
}

// Until this event, `index.html` may still reload the page, which would lose the login code.
addEventListener("berth:loaded", () => render(html`<${App} />`, document.getElementById("app")));
