// The output of one attempt, live. `source` is `{ run, task, index, attempt }`.

import { api, send } from "../api.js";
import { jsonLines } from "../lines.js";
import { followLog } from "../live/topics.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../ui.js";
import { clock, counted } from "../words.js";
import { Action } from "./action.js";
import { Choice, Problem } from "./basics.js";
import { TextFilter } from "./filters.js";
import { LINES_MAX, LogLines } from "./log-lines.js";
import { useWindow } from "./table.js";
import { plain, styled } from "./terminal.js";

const ROW_PX = 20;
const TAIL_LINES = 5_000;
const BOTH = ["stdout", "stderr"];

const target = ({ run, ...task }, query) => api(["runs", run, "logs"], { ...task, ...query });

const coloured = (line) =>
  styled(line).map(({ text, styles }) => (styles ? html`<span data-style=${styles}>${text}</span>` : text));

export function useLog(source, tail_lines, streams = BOTH) {
  const targets = streams.map((stream) => target(source, { stream, tail_lines, follow: true, times: true }));
  const state = useMemo(() => ({ log: new LogLines(), open: targets.length, error: null }), [targets.join()]);
  const [, redraw] = useState();
  useLayoutEffect(() => {
    const take = ({ data, error }) => {
      if (data) state.log.add(data);
      if (data?.complete) state.open -= 1;
      state.error = error;
      redraw({});
    };
    const ends = targets.map((one) => followLog(one, take));
    return () => ends.forEach((end) => end());
  }, [state]);
  return { lines: state.log.lines, cut: state.log.cut, complete: state.open === 0, error: state.error };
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

export function Log({ source, query }) {
  const streams = BOTH.includes(query.stream) ? [query.stream] : BOTH;
  const { lines, cut, complete, error } = useLog(source, TAIL_LINES, streams);
  const [following, setFollowing] = useState(true);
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
  const onScroll = (event) => {
    const { scrollHeight, scrollTop, clientHeight } = event.target;
    setFollowing(scrollHeight - scrollTop - clientHeight < ROW_PX);
    moveWindow(event);
  };
  const style = { height: `${shown.length * ROW_PX}px`, paddingTop: `${Math.min(first, shown.length) * ROW_PX}px` };
  const count = `${counted(shown.length, "line")}${cut ? "; the download has earlier ones" : ""}`;
  return html`
    <div class="toolbar">
      <${Choice} name="stream" value=${query.stream} choices=${{ "": "Both", stdout: "stdout", stderr: "stderr" }} />
      <${TextFilter} label="Filter lines" value=${query.q} />
      <span class="dim">${count} · ${complete ? "complete" : "following"}</span>
      <div class="tools">
        ${!following && html`<button onClick=${() => setFollowing(true)}>To the end</button>`}
        <${Action} label="Download" needs="viewer" perform=${() => download(source, streams)} />
      </div>
    </div>
    <${Problem} error=${error} />
    <div class="log" ref=${box} tabindex="0" role="log" aria-live="off" aria-label="Output" onScroll=${onScroll}>
      ${
        !shown.length &&
        !error &&
        html`<p>${wanted ? "No line matches." : complete ? "No output." : "No output yet."}</p>`
      }
      <div style=${style}>
        ${shown.slice(first, last).map(
          (line, at) =>
            html`<div key=${first + at} class=${line.stream}
                data-time=${line.ms ? clock(line.ms) : ""}>${coloured(line.text)}</div>`,
        )}
      </div>
    </div>`;
}
