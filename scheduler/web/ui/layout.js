// The application layout: sidebar and page content.

import { signOut } from "./api.js";
import { useCaller } from "./caller.js";
import { Empty, ErrorMessage, Heading, State } from "./components/basics.js";
import { CONNECTION_ERROR } from "./live/topics.js";
import { useEvent, useLocation } from "./router.js";
import { SECTIONS, pageAt } from "./sections.js";
import { Shortcuts } from "./shortcuts.js";
import { html, useErrorBoundary, useLayoutEffect, useRef, useState } from "./ui.js";

const NotFound = () => html`<${Heading} title="Not found" /><${Empty} text="This page does not exist." />`;

/** Renders one page inside an error boundary, so that a bug in it does not break the others. */
function Content({ parts, query, connectionError }) {
  const [error] = useErrorBoundary((error) => reportError(error));
  const main = useRef(null);
  useLayoutEffect(() => {
    main.current.focus();
    scrollTo(0, 0);
  }, []);
  return html`<main ref=${main} tabindex="-1">
    ${
      connectionError &&
      html`<p class="note wait" role="alert"><b>This may be out of date:</b> ${connectionError}. Reconnecting…</p>`
    }
    ${
      error
        ? html`<${ErrorMessage} error=${error} />`
        : html`<${pageAt(parts) ?? NotFound} parts=${parts} query=${query} />`
    }
  </main>`;
}

export function Layout() {
  const caller = useCaller();
  const { parts, query } = useLocation();
  const [connectionError, setConnectionError] = useState(null);
  useEvent(CONNECTION_ERROR, (event) => setConnectionError(event.detail));
  const sections = SECTIONS.filter(({ isVisible }) => isVisible?.(caller) ?? true);
  const link = ({ name, title, icon }) => html`<a href="/${name}" aria-current=${name === (parts[0] ?? "") && "page"}>
    <svg viewBox="0 0 16 16" aria-hidden="true"><path d=${icon} /></svg>${title}
  </a>`;
  const group = ([title, members]) =>
    html`<div role="group" aria-label=${title}><small aria-hidden="true">${title}</small>${members.map(link)}</div>`;
  return html`<div class="layout">
    <header class="sidebar">
      <a class="brand" href="/"><img src="/ui/icon.svg" alt="" width="28" height="28" />Berth</a>
      <nav>${[...Map.groupBy(sections, (section) => section.group)].map(group)}</nav>
      <div class="caller">
        <${State} of=${connectionError ? "reconnecting" : "live"} />
        <p><b>${caller.subject}</b><br />${caller.role} of ${caller.tenant ?? "all tenants"}</p>
        <div class="line">
          <${Shortcuts} sections=${sections} />
          <a href="/docs/" target="_blank">Docs</a>
          <a href="/v1/openapi.json" target="_blank">API</a>
          <button class="link" onClick=${signOut}>Sign out</button>
        </div>
      </div>
    </header>
    <${Content} key=${parts.join("/")} parts=${parts} query=${query} connectionError=${connectionError} />
  </div>`;
}
