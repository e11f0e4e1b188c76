// The output of one attempt, live. `source` is `{ run, task, index, attempt }`.

import { here } from "../address.js";
import { api, path, send } from "../api.js";
import { jsonLines } from "../lines.js";
import { followLog } from "../live/topics.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../ui.js";
import { clock, counted } from "../words.js";
import { Action } from "./action.js";
import { Choice, Problem } from "./basics.js";
import { TextFilter } from "./filters.js";
import { EXCERPT_LEAD_BYTES, Excerpt, LINES_MAX, LogLines } from "./log-lines.js";
import { useWindow } from "./table.js";
import { plain, styled } from "./terminal.js";

const ROW_PX = 20;
const TAIL_LINES = 5_000;
const BOTH = ["stdout", "stderr"];
const STREAMS = { "": "Both", stdout: "stdout", stderr: "stderr" };

const target = ({ run, ...task }, query) => api(["runs", run, "logs"], { ...task, ...query });

const coloured = (line) =>
  styled(line).map(({ text, styles }) => (styles ? html`<span data-style=${styles}>${text}</span>` : text));

/** The last lines of a log and all that follow, or with `at` the lines around that byte. */
export function useLog(source, { tail_lines, at, streams = BOTH }) {
  const from = at ? { offset: Math.max(0, at.offset - EXCERPT_LEAD_BYTES) } : { tail_lines };
  const targets = streams.map((stream) => target(source, { stream, ...from, follow: true, times: true }));
  const state = useMemo(
    () => ({ log: at ? new Excerpt(at.offset) : new LogLines(), open: targets.length, error: null }),
    [targets.join()],
  );
  const [, redraw] = useState();
  useLayoutEffect(() => {
    const take = ({ data, error }) => {
      if (data) state.log.add(data);
      if (data?.complete) state.open -= 1;
      if (state.log.isFull) ends.forEach((end) => end());
      state.error = error;
      redraw({});
    };
    const ends = targets.map((one) => followLog(one, take));
    return () => ends.forEach((end) => end());
  }, [state]);
  const { lines, cut, marked } = state.log;
  return { lines, cut, marked, complete: state.open === 0, error: state.error };
}

/** Saves whole streams, one after the other. */
async function download(source, streams) {
  const parts = [];
  for (const stream of streams) {
    for await (const line of jsonLines(await send("GET", target(source, { stream })))) {
      if (line.error) throw line.error;
      parts.push(line.text ?? "");
    }
  }
  const href = URL.createObjectURL(new Blob(parts, { type: "text/plain" }));
  Object.assign(document.createElement("a"), { href, download: `${Object.values(source).join("-")}.log` }).click();
  URL.revokeObjectURL(href);
}

/** Reads a place such as `stdout:4096`. */
function placeOf(text = "") {
  const [, stream, offset] = text.match(/^(stdout|stderr):(\d+)$/) ?? [];
  return stream && { stream, offset: Number(offset) };
}

function NoMatch({ source: { run, task }, words }) {
  const href = path(["search"], { q: `run:${run} task:${task} "${words.replaceAll('"', " ")}"` });
  return html`No loaded line matches. <a href=${href}>Search the whole log</a>`;
}

export function Log({ source, query }) {
  const at = placeOf(query.at);
  const { stream } = at ?? query;
  const streams = BOTH.includes(stream) ? [stream] : BOTH;
  const { lines, cut, marked, complete, error } = useLog(source, { tail_lines: TAIL_LINES, at, streams });
  const [following, setFollowing] = useState(!at);
  // Once old lines are dropped, the text would move away under a person who has scrolled back.
  const isHeld = !following && lines.length === LINES_MAX;
  const kept = useMemo(() => (isHeld ? [...lines] : lines), [isHeld, lines]);
  const wanted = query.q?.toLowerCase();
  const shown = wanted ? kept.filter((line) => plain(line.text).toLowerCase().includes(wanted)) : kept;
  const [first, last, moveWindow] = useWindow(ROW_PX);
  const box = useRef();
  useLayoutEffect(() => {
    if (following) box.current.scrollTop = box.current.scrollHeight;
  }, [following, shown.length]);
  useLayoutEffect(() => {
    if (!marked) return;
    box.current.scrollTop = shown.indexOf(marked) * ROW_PX - box.current.clientHeight / 2;
    box.current.scrollIntoView({ block: "nearest" });
  }, [marked]);
  const onScroll = (event) => {
    const { scrollHeight, scrollTop, clientHeight } = event.target;
    setFollowing(!at && scrollHeight - scrollTop - clientHeight < ROW_PX);
    moveWindow(event);
  };
  const style = { height: `${shown.length * ROW_PX}px`, paddingTop: `${Math.min(first, shown.length) * ROW_PX}px` };
  const none = complete ? "No output." : "No output yet.";
  const count = `${counted(shown.length, "line")}${cut ? "; the download has earlier ones" : ""}`;
  return html`
    <div class="toolbar">
      ${!at && html`<${Choice} name="stream" value=${stream} choices=${STREAMS} />`}
      <${TextFilter} label="Filter lines" value=${query.q} />
      <span class="dim">${at ? `An excerpt of ${stream}` : `${count} · ${complete ? "complete" : "following"}`}</span>
      <div class="tools">
        ${at && html`<a href=${here({ at: "" })}>To the end</a>`}
        ${!at && !following && html`<button onClick=${() => setFollowing(true)}>To the end</button>`}
        <${Action} label="Download" needs="viewer" perform=${() => download(source, streams)} />
      </div>
    </div>
    <${Problem} error=${error} />
    <div class="log" ref=${box} tabindex="0" role="log" aria-live="off" aria-label="Output" onScroll=${onScroll}>
      ${!shown.length && !error && html`<p>${wanted ? html`<${NoMatch} source=${source} words=${wanted} />` : none}</p>`}
      <div style=${style}>
        ${shown.slice(first, last).map(
          (line, row) =>
            html`<div key=${first + row} class=${line.stream} aria-current=${line === marked}
                data-time=${line.ms ? clock(line.ms) : ""}>${coloured(line.text)}</div>`,
        )}
      </div>
    </div>`;
}
