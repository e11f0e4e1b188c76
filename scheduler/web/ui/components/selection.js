// Actions on several selected rows of a table.
//
// A table's `bulk` property is `{ noun, id, name, actions }`, where `id` and the optional `name` take an item. An
// action has the properties of an `Action`, with `form` as its children and `perform(item, values)` for one item.

import { plural } from "../format.js";
import { html, useState } from "../ui.js";
import { Action } from "./action.js";

/** Performs an action on one item after another. Throws an error that lists the items for which it failed. */
async function performEach({ noun, name }, items, perform, onDone) {
  const [done, details] = [[], []];
  for (const item of items) {
    try {
      await perform(item);
      done.push(item);
    } catch (error) {
      details.push(`${name(item)}: ${error.message}`);
    }
  }
  onDone(done);
  const message = `done for ${done.length} of ${plural(items.length, noun)}. These failed and are still selected:`;
  if (details.length) throw Object.assign(new Error(message), { details });
}

/** Returns the columns with a checkbox before them, and the toolbar for the selected items. */
export function useSelection(bulk, columns, items) {
  const [chosen, setChosen] = useState(new Map());
  if (!bulk) return [columns, null];
  const { noun, id, name = id, actions } = bulk;
  const choose = (changed, isChosen) =>
    setChosen((before) => {
      const after = new Map(before);
      changed.forEach((item) => (isChosen ? after.set(id(item), item) : after.delete(id(item))));
      return after;
    });
  const checkbox = (label, targets) => html`<input type="checkbox" aria-label=${label}
    checked=${targets.every((item) => chosen.has(id(item)))}
    onChange=${(event) => choose(targets, event.target.checked)} />`;
  const column = {
    width: "2.6rem",
    head: html`${checkbox("Select all loaded rows", items)}<span class="visually-hidden">Select</span>`,
    cell: (item) => checkbox(`Select ${name(item)}`, [item]),
  };
  if (!chosen.size) return [[column, ...columns], null];

  // An item stays selected when a live update removes it from the list.
  const latest = new Map(items.map((item) => [id(item), item]));
  const selected = [...chosen].map(([key, item]) => latest.get(key) ?? item);
  const button = ({ form, perform, ...action }) => {
    const run = (values) =>
      performEach(
        { noun, name },
        selected,
        (item) => perform(item, values),
        (done) => choose(done, false),
      );
    const [verb] = action.label.split(" ");
    return html`<${Action} ...${action} title="${verb} ${plural(selected.length, noun)}" perform=${run}>
      <p class="names dim" tabindex="0">${selected.map(name).join(", ")}</p>
      ${form}
    <//>`;
  };
  const toolbar = html`<div class="selection" role="group" aria-label="Selection">
    <b>${plural(selected.length, noun)} selected</b>
    ${actions.map(button)}
    <button class="link" onClick=${() => setChosen(new Map())}>Clear</button>
  </div>`;
  return [[column, ...columns], toolbar];
}
