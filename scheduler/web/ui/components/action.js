// Buttons and dialogs for write operations.

import { discardPendingWrites } from "../api.js";
import { hasRole, useCaller } from "../caller.js";
import { refresh } from "../live/topics.js";
import { html, useLayoutEffect, useRef, useState } from "../ui.js";
import { ErrorMessage } from "./basics.js";

/** @returns {any} The fields depend on the form. */
export const formValues = (form) => Object.fromEntries(new FormData(form));

export const Field = ({ label, hint, as = "input", children, ...input }) => html`<label class="field">
  <span>${label}</span>
  ${children ? html`<select ...${input}>${children}</select>` : html`<${as} ...${input} />`}
  ${hint && html`<small>${hint}</small>`}
</label>`;

/** A modal form. `submit` is its optional primary button. */
export function Dialog({ title, onClose, onSubmit, submit, children }) {
  const dialog = useRef(null);
  useLayoutEffect(() => dialog.current.showModal(), []);
  const handleSubmit = (event) => {
    event.preventDefault();
    onSubmit(formValues(event.target));
  };
  return html`<dialog ref=${dialog} aria-label=${title} onClose=${onClose}><form onSubmit=${handleSubmit}>
    <h2>${title}</h2>
    ${children}
    <div class="tools"><button type="button" onClick=${() => dialog.current.close()}>Close</button>${submit}</div>
  </form></dialog>`;
}

/** A button that calls `perform`. With a `title`, it first shows its children as a form and passes on the values. */
export function Action({ label, title, kind, requiredRole = "submitter", perform, children }) {
  const allowed = hasRole(useCaller(), requiredRole);
  const [{ open, busy, error }, setState] = useState(
    /** @type {{ open?: boolean, busy?: boolean, error?: Error }} */ ({}),
  );
  const run = async (values) => {
    setState({ open, busy: true });
    try {
      await perform(values);
      setState({});
      refresh();
    } catch (error) {
      setState({ open: true, error });
    }
  };
  const onClick = () => {
    discardPendingWrites();
    return title ? setState({ open: true }) : run({});
  };
  const submit = html`<button class=${kind ?? "primary"} disabled=${busy}>${label}</button>`;
  return html`
    <button class=${kind} disabled=${!allowed || busy} title=${allowed ? null : `Requires the ${requiredRole} role.`}
      onClick=${onClick}>${label}${title && "…"}</button>
    ${
      open &&
      html`<${Dialog} title=${title ?? label} submit=${submit} onSubmit=${run} onClose=${() => setState({})}>
        ${children}<${ErrorMessage} error=${error} />
      <//>`
    }`;
}
