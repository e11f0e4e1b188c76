// A browser for the files of a task on its node.

import { api, request, saveFile, send } from "../../api.js";
import { hasRole, useCaller } from "../../caller.js";
import { Action } from "../../components/action.js";
import { Empty, Loaded, Time } from "../../components/basics.js";
import { Table } from "../../components/table.js";
import { bytes, number } from "../../format.js";
import { useFetch } from "../../live/hooks.js";
import { withQuery } from "../../router.js";
import { html, useState } from "../../ui.js";

const FILES = api(["files"]);
const PREVIEW_BYTES_MAX = 128 * 1024;
/** A download passes through the browser's memory. */
const DOWNLOAD_BYTES_MAX = 512 * 1024 ** 2;

const baseName = (path) => path.split("/").at(-1);

function name({ path, kind, target }) {
  if (!["file", "directory"].includes(kind)) return `${baseName(path)}${target && ` → ${target}`}`;
  return html`<a href=${withQuery({ path })}>${baseName(path)}${kind === "directory" && "/"}</a>`;
}

const COLUMNS = [
  { name: "Name", cell: name },
  { name: "Size", width: "9rem", cell: (entry) => (entry.kind === "file" ? bytes(entry.size) : "–") },
  { name: "Modified", width: "9rem", cell: (entry) => html`<${Time} ms=${entry.modified_ms} />` },
];

/** Returns the listing of a directory, or `{ file, text }` with the start of a file. */
async function load(task, path) {
  const listing = await request("POST", FILES, { task, path });
  const file = listing.items.find((entry) => entry.path === path && entry.kind === "file");
  if (!file) return listing;
  const reader = (await send("POST", FILES, { task, path, data: true })).body.getReader();
  let start = new Blob();
  while (start.size < PREVIEW_BYTES_MAX) {
    const { done, value } = await reader.read();
    if (done) break;
    start = new Blob([start, value]);
  }
  await reader.cancel();
  return { file, text: await start.slice(0, PREVIEW_BYTES_MAX).text() };
}

async function download(task, { path, size }) {
  if (size > DOWNLOAD_BYTES_MAX) throw new Error("the file is too large for the browser; use `berth run files get`");
  saveFile(await (await send("POST", FILES, { task, path, data: true })).blob(), baseName(path));
}

function content({ file, text, items, truncated }) {
  if (!file) {
    return html`<${Table} label="Files" columns=${COLUMNS} items=${items} empty="This directory is empty." />
      ${truncated && html`<p class="footer dim">Only the first ${number(items.length)} entries are shown.</p>`}`;
  }
  if (!text || text.includes("\0")) return html`<${Empty} text="This file is ${text ? "not text" : "empty"}." />`;
  return html`<pre class="preview" tabindex="0">${text}</pre>
    ${file.size > PREVIEW_BYTES_MAX && html`<p class="footer dim">The first ${bytes(PREVIEW_BYTES_MAX)} of ${bytes(file.size)}.</p>`}`;
}

export function Files({ source, attempt, query: { path = "" } }) {
  const isAllowed = hasRole(useCaller(), "submitter");
  const [reloads, setReloads] = useState(0);
  const loaded = useFetch(isAllowed && `/${path}`, attempt.state + reloads, () => load(source, path));
  if (!isAllowed) return html`<${Empty} text="Files can contain secrets, so they require the submitter role." />`;
  const crumb = (part, index, parts) =>
    html`<span class="dim">/</span><a href=${withQuery({ path: parts.slice(0, index + 1).join("/") })}>${part}</a>`;
  const file = loaded.data?.file;
  return html`
    <div class="toolbar">
      <a href=${withQuery({ path: "" })}>${attempt.node || "node"}</a>${path.split("/").filter(Boolean).map(crumb)}
      <div class="tools">
        <button onClick=${() => setReloads(reloads + 1)}>Reload</button>
        ${file && html`<${Action} label="Download" perform=${() => download(source, file)} />`}
      </div>
    </div>
    <${Loaded} from=${loaded}>${content}<//>`;
}
