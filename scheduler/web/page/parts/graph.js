// The steps of a spec from left to right, with a line for each dependency.

import { here } from "../address.js";
import { html, useMemo } from "../ui.js";
import { number, stepState, tone } from "../words.js";
import { State } from "./basics.js";

const [WIDTH, HEIGHT, COLUMN, ROW] = [184, 60, 228, 76];

/** A step stands one column after the last step that it waits for. A spec lists those before it. */
function layOut(tasks) {
  const places = new Map();
  const rows = [];
  for (const { name, after } of tasks) {
    const column = Math.max(0, ...after.map((before) => places.get(before).column + 1));
    const row = rows[column] ?? 0;
    rows[column] = row + 1;
    places.set(name, { column, x: column * COLUMN, y: row * ROW });
  }
  const lines = tasks.flatMap(({ name, after }) => after.map((before) => line(places.get(before), places.get(name))));
  const [width, height] = [(rows.length - 1) * COLUMN + WIDTH, (Math.max(...rows) - 1) * ROW + HEIGHT];
  return { places, lines: lines.join(""), width, height };
}

function line(from, to) {
  const gap = COLUMN - WIDTH;
  const bend = (x, y) => `c${gap / 2} 0 ${gap / 2} ${y} ${x} ${y}`;
  const start = `M${from.x + WIDTH} ${from.y + HEIGHT / 2}`;
  if (to.column === from.column + 1) return start + bend(gap, to.y - from.y);
  // A long line runs between two rows, so that it does not seem to end at a step on its way.
  return `${start}${bend(gap, ROW / 2)}H${to.x - gap}${bend(gap, to.y - from.y - ROW / 2)}`;
}

/** With the `steps` of a run, each shows its state and is a link to its log. */
export function Graph({ tasks, steps = [], selected }) {
  const { places, lines, width, height } = useMemo(() => layOut(tasks), [tasks]);
  const byName = new Map(steps.map((step) => [step.name, step]));
  const box = ({ name, after }) => {
    const [{ x, y }, step] = [places.get(name), byName.get(name)];
    const style = { left: `${x}px`, top: `${y}px`, width: `${WIDTH}px`, height: `${HEIGHT}px` };
    const order = after.length ? `after ${after.join(", ")}` : "begins at once";
    if (!step) return html`<div class="step" style=${style}><b>${name}</b><small>${order}</small></div>`;
    return html`<a class="step ${tone(stepState(step))}" style=${style} title=${order} aria-current=${name === selected}
      href=${here({ task: name, index: "", attempt: "", at: "" })}>
      <b>${name}</b>
      <small>
        <${State} of=${stepState(step)} />${step.array && step.size > 0 && ` ${number(step.succeeded)}/${number(step.size)}`}
      </small>
    </a>`;
  };
  return html`<div class="graph" tabindex="0" role="group" aria-label="Graph"><div>
    <svg width=${width} height=${height} aria-hidden="true"><path d=${lines} /></svg>
    ${tasks.map(box)}
  </div></div>`;
}
