// What surrounds every page.

import { useAddress, useEvent } from "./address.js";
import { signOut } from "./api.js";
import { useCaller } from "./caller.js";
import { Keys } from "./keys.js";
import { TROUBLE } from "./live/topics.js";
import { Empty, Heading, Problem, State } from "./parts/basics.js";
import { SECTIONS, pageAt, sectionAt } from "./sections.js";
import { html, useErrorBoundary, useLayoutEffect, useRef, useState } from "./ui.js";

const NotFound = () => html`<${Heading} title="Not found" /><${Empty} text="There is no page at this address." />`;

/** One page. A bug in it leaves the others usable. */
function Content({ parts, query, trouble }) {
  const [error] = useErrorBoundary((error) => reportError(error));
  const main = useRef();
  useLayoutEffect(() => {
    main.current.focus();
    scrollTo(0, 0);
  }, []);
  return html`<main ref=${main} tabindex="-1">
    ${
      trouble &&
      html`<p class="note wait" role="alert"><b>This may be out of date:</b> ${trouble}. The page keeps trying.</p>`
    }
    ${
      error ? html`<${Problem} error=${error} />` : html`<${pageAt(parts) ?? NotFound} parts=${parts} query=${query} />`
    }
  </main>`;
}

export function Frame() {
  const caller = useCaller();
  const { parts, query } = useAddress();
  const [trouble, setTrouble] = useState(null);
  useEvent(TROUBLE, (event) => setTrouble(event.detail));
  const sections = SECTIONS.filter(({ offered }) => offered?.(caller) ?? true);
  return html`<div class="frame">
    <header class="side">
      <a class="brand" href="/"><img src="/page/icon.svg" alt="" width="28" height="28" />Berth</a>
      <nav>
        ${sections.map(
          ({ name, title, icon }) => html`<a href="/${name}" aria-current=${name === sectionAt(parts) && "page"}>
          <svg viewBox="0 0 16 16" aria-hidden="true"><path d=${icon} /></svg>${title}
        </a>`,
        )}
      </nav>
      <div class="caller">
        <${State} of=${trouble ? "reconnecting" : "live"} />
        <p><b>${caller.subject}</b><br />${caller.role} of ${caller.tenant ?? "all tenants"}</p>
        <div class="line">
          <${Keys} sections=${sections} />
          <a href="/docs/" target="_blank">Docs</a>
          <a href="/v1/openapi.json" target="_blank">API</a>
          <button class="link" onClick=${signOut}>Sign out</button>
        </div>
      </div>
    </header>
    <${Content} key=${parts.join("/")} parts=${parts} query=${query} trouble=${trouble} />
  </div>`;
}
