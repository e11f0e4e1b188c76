// Signs in, and then shows the frame. The address stays as it is, so a link still leads to its place afterwards.

import { useEvent } from "./address.js";
import { CSRF_KEY, SIGNED_OUT, csrfToken, request, signIn } from "./api.js";
import { Caller } from "./caller.js";
import { Frame } from "./frame.js";
import { SignIn } from "./pages/sign-in.js";
import { html, render, useLayoutEffect, useState } from "./ui.js";

const ENDED = { message: "Your session has ended. Sign in again to go on here." };

/** Takes the code of a link out of the address. */
function takeCode() {
  const code = new URLSearchParams(location.hash.slice(1)).get("code");
  if (code) history.replaceState(null, "", location.href.split("#")[0]);
  return code && { code };
}

/** Returns `{ caller }`, or else `{ error }`. A link that was used before does no harm to its session. */
async function identify(shown) {
  const refused = shown && (await signIn(shown).catch((error) => error));
  if (!csrfToken()) return { error: refused };
  try {
    return { caller: await request("GET", "/v1/whoami") };
  } catch (error) {
    return { error: refused ?? (error.status === 401 ? ENDED : error) };
  }
}

function App() {
  const [state, setState] = useState(null);
  const enter = (shown) => void identify(shown).then(setState);
  useLayoutEffect(() => enter(takeCode()), []);
  useEvent("hashchange", () => enter(takeCode()));
  useEvent("storage", (event) => event.key === CSRF_KEY && enter());
  useEvent(SIGNED_OUT, () => state?.caller && setState({ error: ENDED }));
  if (!state) return null;
  if (!state.caller) return html`<${SignIn} error=${state.error} enter=${enter} />`;
  return html`<${Caller.Provider} value=${state.caller}><${Frame} key=${state.caller.subject} /><//>`;
}

// `index.html` may load the page again until then, which would lose the code of a link.
addEventListener("berth:loaded", () => render(html`<${App} />`, document.getElementById("app")));
