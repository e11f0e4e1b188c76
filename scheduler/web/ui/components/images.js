// The images of a run or a service, with the digests to which they are pinned.

import { html } from "../ui.js";
import { Card, Message } from "./basics.js";
import { Table } from "./table.js";

/** The length of `sha256:` and the twelve digits that `docker images` shows. */
const SHORT_DIGEST_LENGTH = 19;

/** @param {Props<{ digest: string }>} props */
export const Digest = ({ digest }) => html`<code title=${digest}>${digest.slice(0, SHORT_DIGEST_LENGTH)}</code>`;

const COLUMNS = [
  { name: "Image", cell: ({ name }) => name },
  { name: "Digest", cell: ({ digest }) => html`<code>${digest}</code>` },
  { name: "Changed from", cell: ({ previous_digest: digest }) => (digest ? html`<${Digest} digest=${digest} />` : "–") },
  { name: "Runtime", cell: ({ runtimes }) => runtimes.join(", ") },
];

/** @param {Props<{ images: Schemas["ImageView"][] }>} props */
export function Images({ images }) {
  if (images.length === 0) return null;
  const warnings = images.filter(({ warning }) => warning);
  return html`
    ${warnings.map(({ name, warning }) => html`<p class="note wait"><b>${name}</b>: <${Message} text="${warning}." /></p>`)}
    <${Card} title="Images"><${Table} label="Images" columns=${COLUMNS} items=${images} /><//>`;
}
