// Live output of one attempt. `source` is `{ run, task, index, attempt }`.

import { api, path, saveFile, send } from "../api.js";
import { clock, plural } from "../format.js";
import { subscribeToLog } from "../live/topics.js";
import { jsonLines } from "../ndjson.js";
import { withQuery } from "../router.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../ui.js";
import { Action } from "./action.js";
import { ErrorMessage, SegmentedControl } from "./basics.js";
import { TextFilter } from "./filters.js";
import { EXCERPT_LEAD_BYTES, Excerpt, LINES_MAX, LogLines, hasLevel } from "./log-lines.js";
import { linkFrame } from "./source.js";
import { useVirtualRows } from "./table.js";
import { parseStyles, toPlainText } from "./terminal.js";

const ROW_PX = 20;
const TAIL_LINES = 5_000;
const BOTH = ["stdout", "stderr"];
const STREAMS = { "": "Both", stdout: "stdout", stderr: "stderr" };
const LEVELS = { "": "Any level", info: "Info", warning: "Warning", error: "Error" };

const target = ({ run, ...task }, query) => api(["runs", run, "logs"], { ...task, ...query });

const renderLine = (line) =>
  parseStyles(line).map(({ text, styles }) => (styles ? html`<span data-style=${styles}>${text}</span>` : text));

/** Tails and follows a log or, with `at`, loads the lines around that byte offset. */
export function useLog(source, { tail_lines, at = null, streams = BOTH }) {
  const from = at ? { offset: Math.max(0, at.offset - EXCERPT_LEAD_BYTES) } : { tail_lines };
  const targets = streams.map((stream) => target(source, { stream, ...from, follow: true, times: true }));
  const state = useMemo(
    () => ({ log: at ? new Excerpt(at.offset) : new LogLines(), open: targets.length, error: null }),
    [targets.join()],
  );
  const [, redraw] = useState({});
  useLayoutEffect(() => {
    const receive = ({ data, error }) => {
      if (data) state.log.add(data);
      if (data?.complete) state.open -= 1;
      if (state.log instanceof Excerpt && state.log.isFull) subscriptions.forEach((unsubscribe) => unsubscribe());
      state.error = error;
      redraw({});
    };
    const subscriptions = targets.map((url) => subscribeToLog(url, receive));
    return () => subscriptions.forEach((unsubscribe) => unsubscribe());
  }, [state]);
  const { lines, truncated } = state.log;
  const marked = state.log instanceof Excerpt ? state.log.marked : null;
  return { lines, truncated, marked, complete: state.open === 0, error: state.error };
}

/** Downloads the complete streams, concatenated. */
async function download(source, streams) {
  const parts = [];
  for (const stream of streams) {
    for await (const line of jsonLines(await send("GET", target(source, { stream })))) {
      if (line.error) throw line.error;
      parts.push(line.text ?? "");
    }
  }
  saveFile(new Blob(parts, { type: "text/plain" }), `${Object.values(source).join("-")}.log`);
}

/** Parses a log position such as `stdout:4096`. */
function parsePosition(text = "") {
  const [, stream, offset] = text.match(/^(stdout|stderr):(\d+)$/) ?? [];
  return stream && { stream, offset: Number(offset) };
}

function NoMatch({ source: { run, task }, words }) {
  const href = path(["search"], { q: `run:${run} task:${task} "${words.replaceAll('"', " ")}"` });
  return html`No matches in the loaded lines. <a href=${href}>Search the whole log</a>`;
}

export function Log({ source, query }) {
  const at = parsePosition(query.at);
  const { stream } = at ?? query;
  const streams = BOTH.includes(stream) ? [stream] : BOTH;
  const { lines, truncated, marked, complete, error } = useLog(source, { tail_lines: TAIL_LINES, at, streams });
  const [following, setFollowing] = useState(!at);
  // Freeze the lines while the user is scrolled up, because dropping old lines would shift the text.
  const isFrozen = !following && lines.length === LINES_MAX;
  const snapshot = useMemo(() => (isFrozen ? [...lines] : lines), [isFrozen, lines]);
  const filter = query.q?.toLowerCase();
  const severe = query.level ? snapshot.filter((line) => hasLevel(line, query.level)) : snapshot;
  const shown = filter ? severe.filter((line) => toPlainText(line.text).toLowerCase().includes(filter)) : severe;
  const [first, last, updateRows] = useVirtualRows(ROW_PX);
  const container = useRef(null);
  useLayoutEffect(() => {
    if (following) container.current.scrollTop = container.current.scrollHeight;
  }, [following, shown.length]);
  useLayoutEffect(() => {
    if (!marked) return;
    container.current.scrollTop = shown.indexOf(marked) * ROW_PX - container.current.clientHeight / 2;
    container.current.scrollIntoView({ block: "nearest" });
  }, [marked]);
  const onScroll = (event) => {
    const { scrollHeight, scrollTop, clientHeight } = event.target;
    setFollowing(!at && scrollHeight - scrollTop - clientHeight < ROW_PX);
    updateRows(event);
  };
  const style = { height: `${shown.length * ROW_PX}px`, paddingTop: `${Math.min(first, shown.length) * ROW_PX}px` };
  const emptyText = lines.length ? "No loaded line has this level." : `No output${complete ? "" : " yet"}.`;
  const count = `${plural(shown.length, "line")}${truncated ? "; download the log for earlier lines" : ""}`;
  return html`
    <div class="toolbar">
      ${!at && html`<${SegmentedControl} name="stream" value=${stream} choices=${STREAMS} />`}
      <${SegmentedControl} name="level" value=${query.level} choices=${LEVELS} />
      <${TextFilter} label="Filter lines" value=${query.q} />
      <span class="dim">${at ? `Excerpt of ${stream}` : `${count} · ${complete ? "complete" : "following"}`}</span>
      <div class="tools">
        ${at && html`<a href=${withQuery({ at: "" })}>Jump to end</a>`}
        ${!at && !following && html`<button onClick=${() => setFollowing(true)}>Jump to end</button>`}
        <${Action} label="Download" requiredRole="viewer" perform=${() => download(source, streams)} />
      </div>
    </div>
    <${ErrorMessage} error=${error} />
    <div class="log" ref=${container} tabindex="0" role="log" aria-live="off" aria-label="Output" onScroll=${onScroll}>
      ${!shown.length && !error && html`<p>${filter ? html`<${NoMatch} source=${source} words=${filter} />` : emptyText}</p>`}
      <div style=${style}>
        ${shown.slice(first, last).map(
          (line, row) =>
            html`<div key=${first + row} class=${line.stream} data-level=${line.level} aria-current=${line === marked}
                data-time=${line.ms ? clock(line.ms) : ""}>${linkFrame(line.text, source) ?? renderLine(line.text)}</div>`,
        )}
      </div>
    </div>`;
}
