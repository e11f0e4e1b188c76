// The uploaded files of one version of a job, and links to their lines.

import { api, request } from "../api.js";
import { hasRole, useCaller } from "../caller.js";
import { bytes } from "../format.js";
import { useFetch } from "../live/hooks.js";
import { navigate, withQuery } from "../router.js";
import { html, useLayoutEffect, useMemo, useRef } from "../ui.js";
import { Empty, Loaded } from "./basics.js";
import { highlight } from "./highlight.js";
import { useVirtualRows } from "./table.js";

const FILE_BYTES_MAX = 1024 ** 2;
const ROW_PX = 20;
/** A frame of a Python traceback. The project's paths are relative, or in the upload or working directory. */
const FRAME = /^([ |]*File )("(?:\/berth\/files\/|\/.*?\/work\/|\.\/)?([^"/<][^"]*)", line (\d+))(.*)$/;

/** Reads a file of an upload or, without `path`, its manifest. */
async function read(upload, path) {
  const [, tenant, digest] = upload.match(/^(.*)\.(\w+)$/);
  const parts = [];
  for (let offset = 0; ;) {
    /** @type {Schemas["ReadBlobReply"]} */
    const { data, size } = await request("GET", api(["blobs", tenant, digest], { path, offset }));
    parts.push(Uint8Array.from(data.match(/../g) ?? [], (digits) => Number.parseInt(digits, 16)));
    offset += data.length / 2;
    if (offset >= size) return new Blob(parts).text();
    if (!data) throw new Error("the server returned only a part of the file");
  }
}

/** Returns the sizes of the project's files by path. `docs/reference/api.md` specifies the manifest. */
async function listFiles(upload) {
  const records = [...(await read(upload)).matchAll(/[0-9a-f]{64} (\d+) \d+ ([^\0]+)\0/g)];
  const own = records.filter(([, , path]) => !/^\.berth(-pins)?\//.test(path));
  return new Map(own.map(([, size, path]) => [path, Number(size)]));
}

/** Returns a line of a task's log with a link to the source, or null if it is not a frame of a traceback. */
export function linkFrame(text, { task, index }) {
  const [, before, place, file, line, after] = text.match(FRAME) ?? [];
  if (!file || file.startsWith(".berth/") || file.includes("/lib/python")) return null;
  return html`${before}<a href=${withQuery({ task, index, panel: "source", file, line })}>${place}</a>${after}`;
}

/** Returns the first file that a spec or a command names, as in `flows.py:12`. */
function findMention(files, text) {
  const words = [...text.replaceAll(/\$\{spec\.dir\}\//g, "").matchAll(/([^\s"':,[\]]+)(?::(\d+))?/g)];
  const [, file, line] = words.find(([, word]) => files.has(word)) ?? [];
  return { file: file ?? [...files.keys()][0], line };
}

function Code({ path, text, line, reveal }) {
  const lines = useMemo(() => highlight(path, text), [path, text]);
  const [first, last, onScroll] = useVirtualRows(ROW_PX);
  const container = useRef(null);
  useLayoutEffect(() => {
    const element = container.current;
    const top = (line || 0) * ROW_PX;
    if (top < element.scrollTop || top > element.scrollTop + element.clientHeight - ROW_PX) {
      element.scrollTop = top - element.clientHeight / 3;
    }
    if (!reveal) return;
    element.focus({ preventScroll: true });
    element.scrollIntoView({ block: "nearest" });
  }, [line, reveal]);
  const row = (tokens, number) => html`<div key=${number} aria-current=${number === line}>
    <a tabindex="-1" href=${withQuery({ file: path, line: number })}>${number}</a>
    ${tokens.map(({ text, scope }) => html`<span class=${scope}>${text}</span>`)}
  </div>`;
  return html`<div class="source" ref=${container} tabindex="0" role="group" aria-label="Source" onScroll=${onScroll}>
    <div style=${{ height: `${lines.length * ROW_PX}px`, paddingTop: `${first * ROW_PX}px` }}>
      ${lines.slice(first, last).map((tokens, offset) => row(tokens, first + offset + 1))}
    </div>
  </div>`;
}

function File({ upload, path, size, ...position }) {
  const load = async () => ({ text: await read(upload, path) });
  const loaded = useFetch(size <= FILE_BYTES_MAX && `${upload}/${path}`, null, load);
  if (size === undefined) return html`<${Empty} text="${path} is not among the uploaded files." />`;
  if (size > FILE_BYTES_MAX) return html`<${Empty} text="This file has ${bytes(size)}, which is too much to show." />`;
  const content = ({ text }) =>
    text.includes("\0")
      ? html`<${Empty} text="This file is not text." />`
      : html`<${Code} path=${path} text=${text} ...${position} />`;
  return html`<${Loaded} from=${loaded}>${content}<//>`;
}

/**
 * Opens the file that the URL names, or else the one that a task's `command` or the spec does.
 * @param {{ spec: Schemas["SpecSummary"], version: number, command?: string, query: Query }} props
 */
export function Source({ spec: { upload, yaml }, version, command, query }) {
  const isAllowed = hasRole(useCaller(), "submitter");
  const listing = useFetch(isAllowed && upload, null, () => listFiles(upload));
  const files = listing.data;
  const mention = useMemo(() => files && findMention(files, `${command} ${yaml}`), [files, command, yaml]);
  if (!upload || files?.size === 0) return html`<${Empty} text="This job has no uploaded files." />`;
  if (!isAllowed) return html`<${Empty} text="Reading a job's source requires the submitter role." />`;
  if (!files) return html`<${Loaded} from=${listing} />`;
  const path = query.file ?? mention.file;
  const line = Number(query.file ? query.line : command && mention.line);
  return html`
    <div class="toolbar">
      <select aria-label="File" value=${path} onChange=${(event) => navigate(withQuery({ file: event.target.value, line: "" }))}>
        ${[...files.keys()].map((name) => html`<option value=${name}>${name}</option>`)}
      </select>
      <span class="dim">Version ${version}</span>
    </div>
    <${File} key=${path} upload=${upload} path=${path} size=${files.get(path)} line=${line} reveal=${Boolean(query.line)} />`;
}
