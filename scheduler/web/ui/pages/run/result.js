// The return value of a Python function. A task can write anything to these outputs, so nothing about them is assumed.

import { number, plural } from "../../format.js";
import { html } from "../../ui.js";
import { formatValue } from "./value.js";

export const RESULT = "berth-result";
export const PREVIEW = "berth-preview";

const list = (value) => (Array.isArray(value) ? value : []);
const text = (value) => (typeof value === "string" ? value : JSON.stringify(value));

function parsePreview(line) {
  try {
    return JSON.parse(line);
  } catch {
    return null;
  }
}

function Preview({ preview }) {
  const shape = list(preview.shape).filter(Number.isInteger);
  const rows = list(preview.rows);
  const types = list(preview.types).map(text);
  const [height, width = 1] = shape;
  const shownWidth = types.filter((type) => type !== "index").length;
  const size = types.length ? `${plural(height, "row")} × ${plural(width, "column")}` : shape.map(number).join(" × ");
  const align = (column) => (/^(u?int\d|float|double|decimal)/i.test(types[column]) ? "numeric" : null);
  const head = (name, column) => html`<th class=${align(column)}><b>${text(name)}</b><br />${types[column]}</th>`;
  const cell = (value, column) => html`<td class=${align(column)}>${text(value)}</td>`;
  return html`
    <div class="toolbar">
      <b>Result</b><code>${text(preview.type)}</code><span>${!types.length && shape.length === 1 && "length "}${size}</span>
      ${
        types.length > 0 &&
        (rows.length < height || shownWidth < width) &&
        html`<span class="dim">Showing the first ${plural(rows.length, "row")} and ${plural(shownWidth, "column")}</span>`
      }
    </div>
    ${
      types.length > 0 &&
      html`<div class="frame" tabindex="0" role="group" aria-label="Result"><table>
        <thead><tr>${list(preview.columns).map(head)}</tr></thead>
        <tbody>${rows.map((row) => html`<tr>${list(row).map(cell)}</tr>`)}</tbody>
      </table></div>`
    }
    ${preview.text && html`<pre class="preview" tabindex="0">${text(preview.text)}</pre>`}`;
}

/** @param {{ task: Schemas["TaskView"] }} props */
export function Result({ task: { outputs } }) {
  const preview = parsePreview(outputs[PREVIEW]?.at(-1));
  if (preview) return html`<${Preview} preview=${preview} />`;
  return html`<div class="toolbar"><b>Result</b></div>
    <pre class="preview" tabindex="0">${outputs[RESULT].map(formatValue).join("\n")}</pre>`;
}
