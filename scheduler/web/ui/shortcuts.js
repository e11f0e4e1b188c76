// Keyboard shortcuts. They are disabled while an input has focus.

import { Dialog } from "./components/action.js";
import { navigate, useEvent } from "./router.js";
import { html, useRef, useState } from "./ui.js";

const focus = (element) => element?.focus();

function moveFocus(step) {
  const rowLinks = ":is(td:first-child, td:has(> [type=checkbox]) + td) :is(a, .disclosure)";
  const links = [
    ...document.querySelectorAll(`main :is(${rowLinks}, a.node, a.step, .graph button, a[aria-expanded])`),
  ];
  focus(links[Math.max(0, links.indexOf(document.activeElement) + step)]);
}

/** Handles the shortcuts, and renders the button that lists them. */
export function Shortcuts({ sections }) {
  const [open, setOpen] = useState(false);
  const previous = useRef(undefined);
  const shortcuts = new Map([
    ...sections.map(({ key, title, name }) => [`g ${key}`, [title, () => navigate(`/${name}`)]]),
    ["j", ["Next row", () => moveFocus(1)]],
    ["k", ["Previous row", () => moveFocus(-1)]],
    ["l", ["Focus the log", () => focus(document.querySelector(".log"))]],
    ["/", ["Focus the filter", () => focus(document.querySelector("input[type=search]"))]],
    ["?", ["Show shortcuts", () => setOpen(true)]],
  ]);
  useEvent("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, select, dialog")) return;
    const [, handler] = shortcuts.get(`${previous.current} ${event.key}`) ?? shortcuts.get(event.key) ?? [];
    previous.current = event.key;
    if (!handler) return;
    event.preventDefault();
    handler();
  });
  return html`
    <button class="link" onClick=${() => setOpen(true)}>Shortcuts</button>
    ${
      open &&
      html`<${Dialog} title="Keyboard shortcuts" onClose=${() => setOpen(false)}>
        <dl class="shortcuts">
          ${[...shortcuts].map(([key, [description]]) => html`<dt><kbd>${key}</kbd></dt><dd>${description}</dd>`)}
        </dl>
      <//>`
    }`;
}
