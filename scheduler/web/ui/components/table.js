// Tables. A column is `{ name, cell, width, head }`: `cell` renders an item, and `head` overrides the header.
// `bulk` makes the rows selectable; see selection.js.

import { api } from "../api.js";
import { usePages } from "../live/hooks.js";
import { html, useLayoutEffect, useRef, useState } from "../ui.js";
import { Empty, ErrorMessage, Loaded } from "./basics.js";
import { useSelection } from "./selection.js";

export const ROW_PX = 42;
export const DENSE_ROW_PX = 32;
/** Number of rows rendered above and below the viewport. */
const OVERSCAN_ROWS = 15;

/**
 * Virtual scrolling: returns the first and last rows to render, and the scroll handler.
 * @returns {[number, number, (event: Event) => void]}
 */
export function useVirtualRows(rowPx, visibleRows = Math.ceil(innerHeight / rowPx)) {
  const [top, setTop] = useState(0);
  const onScroll = (event) => setTop(Math.floor(event.target.scrollTop / rowPx));
  return [Math.max(0, top - OVERSCAN_ROWS), top + visibleRows + OVERSCAN_ROWS, onScroll];
}

const Head = ({ columns }) => html`<thead><tr>
  ${columns.map(({ name, width, head }) => html`<th scope="col" style=${{ width }}>${head ?? name}</th>`)}
</tr></thead>`;

const Row = ({ columns, item, ...rest }) =>
  html`<tr ...${rest}>${columns.map(({ cell }) => html`<td>${cell(item)}</td>`)}</tr>`;

const Spacer = ({ px }) => px > 0 && html`<tr aria-hidden="true" style=${{ height: `${px}px` }}><td /></tr>`;

export function Table({ label, columns: plain, items, empty, bulk }) {
  const [columns, toolbar] = useSelection(bulk, plain, items);
  const table = html`<div class="rows" tabindex="0" role="group" aria-label=${label}><table>
    <${Head} columns=${columns} />
    <tbody>${items.map((item) => html`<${Row} key=${bulk?.id(item)} columns=${columns} item=${item} />`)}</tbody>
  </table></div>`;
  return html`${items.length ? table : html`<${Empty} text=${empty} />`}${toolbar}`;
}

/** Renders the items in `range`, which comes from `useVirtualRows`. */
export function VirtualTable({
  label,
  columns,
  items,
  range: [first, last, onScroll],
  dense,
  isSelected,
  hasMore,
  error,
}) {
  const rowPx = dense ? DENSE_ROW_PX : ROW_PX;
  const box = useRef(null);
  const selectedRow = isSelected ? items.findIndex(isSelected) : -1;
  useLayoutEffect(() => {
    // Show the selected row once it has loaded, unless the user has scrolled.
    if (selectedRow < 0 || box.current.scrollTop > 0) return;

    const top = selectedRow * rowPx;
    if (top + 2 * rowPx > box.current.clientHeight) box.current.scrollTop = top - 3 * rowPx;
  }, [selectedRow >= 0]);
  const row = (item, offset) => html`<${Row} key=${first + offset} columns=${columns} item=${item}
    style=${{ height: `${rowPx}px` }} aria-rowindex=${first + offset + 2} aria-current=${isSelected?.(item)} />`;
  return html`<div class="rows paged ${dense ? "dense" : ""}" tabindex="0" role="group" aria-label=${label}
    ref=${box} onScroll=${onScroll}>
    <table aria-rowcount=${hasMore ? -1 : items.length + 1}>
      <${Head} columns=${columns} />
      <tbody>
        <${Spacer} px=${Math.min(first, items.length) * rowPx} />
        ${items.slice(first, last).map(row)}
        <${Spacer} px=${(items.length - last) * rowPx} />
      </tbody>
    </table>
    ${hasMore && (error ? html`<${ErrorMessage} error=${error} />` : html`<${Empty} text="Loading more…" />`)}
  </div>`;
}

/** A live, virtualized list of any length. Loads pages as the user scrolls. */
export const PagedTable = (props) => html`<${Pages} key=${api(props.parts, props.query)} ...${props} />`;

function Pages({ parts, query, empty, bulk, ...table }) {
  const range = useVirtualRows(table.dense ? DENSE_ROW_PX : ROW_PX);
  const { items, hasMore, error } = usePages(parts, query, range[0], range[1]);
  const [columns, toolbar] = useSelection(bulk, table.columns, items ?? []);
  if (!items) return html`<${Loaded} from=${{ error }} />`;
  const rows = html`<${VirtualTable} ...${{ ...table, columns, items, range, hasMore, error }} />`;
  return html`${items.length || hasMore ? rows : html`<${Empty} text=${empty} />`}${toolbar}`;
}
