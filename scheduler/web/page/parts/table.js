// Tables. A column is `{ name, cell, width, head }`: `cell` shows an item, and `head` stands in place of the name.

import { api } from "../api.js";
import { PAGE_SIZE, usePages } from "../live/hooks.js";
import { html, useState } from "../ui.js";
import { Empty, Loaded, Problem } from "./basics.js";

const ROW_PX = 42;
const DENSE_ROW_PX = 32;
/** So many rows are drawn above and below those that can be seen. */
const SPARE_ROWS = 15;

/** The first and the last row to draw in a box that scrolls, and the listener for its scrolling. */
export function useWindow(rowPx) {
  const [top, setTop] = useState(0);
  const onScroll = (event) => setTop(Math.floor(event.target.scrollTop / rowPx));
  return [Math.max(0, top - SPARE_ROWS), top + Math.ceil(innerHeight / rowPx) + SPARE_ROWS, onScroll];
}

const Head = ({ columns }) => html`<thead><tr>
  ${columns.map(({ name, width, head }) => html`<th scope="col" style=${{ width }}>${head ?? name}</th>`)}
</tr></thead>`;

const Row = ({ columns, item, ...rest }) =>
  html`<tr ...${rest}>${columns.map(({ cell }) => html`<td>${cell(item)}</td>`)}</tr>`;

const Space = ({ px }) => px > 0 && html`<tr aria-hidden="true" style=${{ height: `${px}px` }}><td /></tr>`;

export function Table({ label, columns, items, empty }) {
  if (!items.length) return html`<${Empty} text=${empty} />`;
  return html`<div class="rows" tabindex="0" role="group" aria-label=${label}><table>
    <${Head} columns=${columns} />
    <tbody>${items.map((item) => html`<${Row} columns=${columns} item=${item} />`)}</tbody>
  </table></div>`;
}

/** A live list of any length. It reads pages as people scroll, and draws only the rows near those that they see. */
export const PagedTable = (props) => html`<${Pages} key=${api(props.parts, props.query)} ...${props} />`;

function Pages({ label, columns, parts, query, empty, dense, isSelected }) {
  const rowPx = dense ? DENSE_ROW_PX : ROW_PX;
  const [first, last, onScroll] = useWindow(rowPx);
  const { pages, error } = usePages(parts, query, first, last);
  if (!pages.length) return html`<${Loaded} from=${{ error }} />`;
  const count = (pages.length - 1) * PAGE_SIZE + pages.at(-1).items.length;
  if (!count) return html`<${Empty} text=${empty} />`;
  const hasMore = Boolean(pages.at(-1).next_page_token);
  const rows = [];
  for (let at = first; at < Math.min(last, count); at++) {
    const item = pages[Math.floor(at / PAGE_SIZE)].items[at % PAGE_SIZE];
    rows.push(html`<${Row} key=${at} columns=${columns} item=${item} style=${{ height: `${rowPx}px` }}
      aria-rowindex=${at + 2} aria-current=${isSelected?.(item)} />`);
  }
  return html`<div class="rows paged ${dense ? "dense" : ""}" tabindex="0" role="group" aria-label=${label}
    onScroll=${onScroll}>
    <table aria-rowcount=${hasMore ? -1 : count + 1}>
      <${Head} columns=${columns} />
      <tbody><${Space} px=${Math.min(first, count) * rowPx} />${rows}<${Space} px=${(count - last) * rowPx} /></tbody>
    </table>
    ${hasMore && (error ? html`<${Problem} error=${error} />` : html`<${Empty} text="Loading more…" />`)}
  </div>`;
}
