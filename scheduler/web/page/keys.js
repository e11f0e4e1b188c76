// The keyboard. Keys do nothing while somebody types in a field.

import { go, useEvent } from "./address.js";
import { Dialog } from "./parts/action.js";
import { html, useRef, useState } from "./ui.js";

function moveFocus(by) {
  const links = [...document.querySelectorAll("main td:first-child a, main a.node, main a.step, main a[aria-expanded]")];
  links[Math.max(0, links.indexOf(document.activeElement) + by)]?.focus();
}

/** Listens for keys, and is the button that lists them. */
export function Keys({ sections }) {
  const [open, setOpen] = useState(false);
  const previous = useRef();
  const keys = new Map([
    ...sections.map(({ key, title, name }) => [`g ${key}`, [title, () => go(`/${name}`)]]),
    ["j", ["Next row", () => moveFocus(1)]],
    ["k", ["Previous row", () => moveFocus(-1)]],
    ["l", ["Log", () => document.querySelector(".log")?.focus()]],
    ["/", ["Filter", () => document.querySelector("input[type=search]")?.focus()]],
    ["?", ["This list", () => setOpen(true)]],
  ]);
  useEvent("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, select, dialog")) return;
    const [, perform] = keys.get(`${previous.current} ${event.key}`) ?? keys.get(event.key) ?? [];
    previous.current = event.key;
    if (!perform) return;
    event.preventDefault();
    perform();
  });
  return html`
    <button class="link" onClick=${() => setOpen(true)}>Keys</button>
    ${
      open &&
      html`<${Dialog} title="Keys" onClose=${() => setOpen(false)}>
        <dl class="keys">${[...keys].map(([key, [meaning]]) => html`<dt><kbd>${key}</kbd></dt><dd>${meaning}</dd>`)}</dl>
      <//>`
    }`;
}
