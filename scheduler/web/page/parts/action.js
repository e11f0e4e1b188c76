// Buttons that change something.

import { forgetUnanswered } from "../api.js";
import { hasRole, useCaller } from "../caller.js";
import { refresh } from "../live/topics.js";
import { html, useLayoutEffect, useRef, useState } from "../ui.js";
import { Problem } from "./basics.js";

export const formValues = (form) => Object.fromEntries(new FormData(form));

export const Field = ({ label, hint, children, ...input }) => html`<label class="field">
  <span>${label}</span>
  ${children ? html`<select ...${input}>${children}</select>` : html`<input ...${input} />`}
  ${hint && html`<small>${hint}</small>`}
</label>`;

/** A modal form. `submit` is its main button, if it has one. */
export function Dialog({ title, onClose, onSubmit, submit, children }) {
  const dialog = useRef();
  useLayoutEffect(() => dialog.current.showModal(), []);
  const submitted = (event) => {
    event.preventDefault();
    onSubmit(formValues(event.target));
  };
  return html`<dialog ref=${dialog} aria-label=${title} onClose=${onClose}><form onSubmit=${submitted}>
    <h2>${title}</h2>
    ${children}
    <div class="tools"><button type="button" onClick=${() => dialog.current.close()}>Close</button>${submit}</div>
  </form></dialog>`;
}

/** Calls `perform`. With a `title`, it first shows its children as a form, and passes the values on. */
export function Action({ label, title, kind, needs = "submitter", perform, children }) {
  const allowed = hasRole(useCaller(), needs);
  const [{ open, busy, error }, setState] = useState({});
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
  const begin = () => {
    forgetUnanswered();
    return title ? setState({ open: true }) : run({});
  };
  const submit = html`<button class=${kind ?? "primary"} disabled=${busy}>${label}</button>`;
  return html`
    <button class=${kind} disabled=${!allowed || busy} title=${allowed ? null : `This needs the role ${needs}.`}
      onClick=${begin}>${label}${title && "…"}</button>
    ${
      open &&
      html`<${Dialog} title=${title ?? label} submit=${submit} onSubmit=${run} onClose=${() => setState({})}>
        ${children}<${Problem} error=${error} />
      <//>`
    }`;
}
