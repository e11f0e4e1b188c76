// The task graph of a job or, with the states of its steps, of a run.

import { groupState, number, plural, shownState, tone } from "../format.js";
import { navigate, taskLink, withQuery } from "../router.js";
import { html, useMemo, useState } from "../ui.js";
import { State, percent } from "./basics.js";
import { edgePath, itemsOf, layOut, neighborhoodOf, relativesOf } from "./graph/layout.js";
import { Viewport } from "./graph/viewport.js";

/** In a job with more tasks, groups start collapsed, and a task can be shown with only its neighbors. */
const EXPANDED_TASKS_MAX = 40;
const NO_STEPS = [];
const CLOCK = "M8 2a6 6 0 1 0 .1 0M8 5v3l2 2";
const ICONS = {
  approval: "M6 2a2.5 2.5 0 1 0 .1 0M1 14c0-5 6-6 8-4M10 12l2 2 3-4",
  delay: CLOCK,
  container: "M8 1l6 3v8l-6 3-6-3V4zM2 4l6 3 6-3M8 7v8",
  exec: "M2 4l4 4-4 4M8 13h6",
  group: "M6 3l5 5-5 5",
  job: "M4 2l10 6-10 6z",
  notify: "M2 4h12v9H2zM2 4l6 5 6-5",
  python: "M5 4L1 8l4 4M11 4l4 4-4 4M9 3l-2 10",
  sql: "M3 4c0-3 10-3 10 0s-10 3-10 0v8c0 3 10 3 10 0V4",
  transfer: "M2 5h12l-3-3M14 11H2l3 3",
  wait: CLOCK,
  wait_for_run: CLOCK,
};

const setQuery = (changes) => navigate(withQuery(changes), { replace: true });
const spaced = (keyword) => keyword.replaceAll("_", " ");

/** @param {{ box: import("./graph/layout.js").Box, steps: Schemas["StepView"][], marks: object, href: string, onToggle: Function }} props */
function Step({ box: { item, isOpen, x, y, width, height }, steps, marks, href, onToggle }) {
  const isGroup = item.members.length > 0;
  const [step] = steps;
  const state = step && (isGroup ? groupState(steps) : shownState(step));
  const sum = (key) => steps.reduce((total, step) => total + step[key], 0);
  const hasCounts = (isGroup || item.array) && sum("size") > 0;
  const size = step?.size ?? item.size;
  const rule = item.handler ?? item.trigger_rule;
  const kind = isGroup ? plural(item.tasks.length, "task") : spaced(rule ?? item.kind);
  const status = !isGroup && step?.wait?.kind === "approval" ? "needs approval" : state;
  const parts = { good: "succeeded", bad: "failed", busy: "live", idle: "skipped" };
  const content = html`
    <span class="title">
      <svg viewBox="0 0 16 16" aria-hidden="true"><path d=${ICONS[item.kind] ?? ICONS.exec} /></svg>
      <b>${item.label}</b>
      ${item.array && html`<small> × ${size === null ? "?" : number(size)}</small>`}
    </span>
    <span class="line">
      ${state ? html`<${State} of=${status} kind=${tone(state)} />` : html`<small>${kind}</small>`}
      ${hasCounts && html`<small>${number(sum("succeeded"))}/${number(sum("size"))}</small>`}
    </span>
    ${item.condition && html`<span class="condition"><i>if</i> ${item.condition}</span>`}
    ${
      hasCounts &&
      !isOpen &&
      state !== "upstream_failed" &&
      html`<span class="bar">${Object.entries(parts).map(
        ([kind, key]) => html`<span class=${kind} style=${{ width: percent(sum(key), sum("size")) }} />`,
      )}</span>`
    }`;
  const details = [
    `${item.name} (${[item.kind, rule].filter(Boolean).join(", ")})`,
    item.after.length && `after ${item.after.length > 8 ? plural(item.after.length, "task") : item.after.join(", ")}`,
    item.condition && `if ${item.condition}`,
    !isGroup && (step?.note || step?.skip_cause),
  ];
  const title = details.filter(Boolean).join("\n");
  const box = {
    class: `${isOpen ? "cluster" : "step"} ${state ? tone(state) : ""}`,
    style: { left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px` },
    "data-name": item.name,
    "data-state": state,
    "data-array": item.array,
    ...marks,
  };
  return isGroup
    ? html`<div ...${box}><button title=${title} aria-expanded=${isOpen} onClick=${onToggle}>${content}</button></div>`
    : html`<a ...${box} title=${title} href=${href}>${content}</a>`;
}

/** Counts the steps in each state. A click searches for that state. */
function Legend({ steps, find, onFind }) {
  const entry = ([state, { length }]) => html`<button class="link" aria-pressed=${find === `is:${state}`}
    onClick=${() => onFind(find === `is:${state}` ? "" : `is:${state}`)}>
    <${State} of="${number(length)} ${state}" kind=${tone(state)} />
  </button>`;
  return html`<div class="legend">${[...Map.groupBy(steps, shownState)].map(entry)}</div>`;
}

/** Returns the box of a task or of the closed group around it. Defaults to a box in the first column. */
function boxOf(boxes, task) {
  const leaves = boxes.filter(({ isOpen }) => !isOpen);
  return leaves.find(({ item }) => item.tasks.includes(task)) ?? leaves.toSorted((one, other) => one.x - other.x)[0];
}

/** @param {{ spec: Schemas["SpecSummary"], steps?: Schemas["StepView"][], selected?: string, query: Query }} props */
export function Graph({ spec, steps = NO_STEPS, selected, query }) {
  const items = useMemo(() => itemsOf(spec), [spec]);
  const byName = useMemo(() => new Map(steps.map((step) => [step.name, step])), [steps]);
  const [position, setPosition] = useState(0);
  const [lastToggle, setLastToggle] = useState(null);

  // The default selection moves as a run progresses. The view follows only a failure or the user's choice.
  const [firstSelected] = useState(selected);
  const followsSelection = Boolean(query.task) || byName.get(selected)?.failed > 0;
  const subject = followsSelection ? selected : firstSelected;

  const find = query.find?.trim().toLowerCase();
  const isMatch = (name) =>
    name.toLowerCase().includes(find) || (byName.has(name) && find === `is:${shownState(byName.get(name))}`);
  const matches = find ? spec.tasks.map(({ name }) => name).filter(isMatch) : [];
  const match = items.get(matches.at(position % matches.length));

  // In a large graph, a task's neighbors can be too far apart for any readable scale, so they get their own layout.
  const isLarge = spec.tasks.length > EXPANDED_TASKS_MAX;
  const canIsolate = isLarge && spec.tasks.some(({ name }) => name === selected);
  const isolated = canIsolate && followsSelection && !find && query.scope !== "all" ? selected : null;
  const scope = isLarge && !isolated ? "all" : "";
  const toggleScope = () => {
    setLastToggle(null);
    setQuery(isolated ? { scope: "all" } : { scope: "", find: "", task: selected });
  };

  // The URL lists the groups that differ from the default. Those around the current match are always open.
  const groups = spec.groups.map(({ name }) => name);
  const toggled = query.toggled === "*" ? groups : (query.toggled?.split(",") ?? []);
  const closed = groups.filter((name) => toggled.includes(name) !== isLarge && !match?.groups.includes(name));
  const close = (names, opened = null) => {
    const differing = groups.filter((name) => names.includes(name) !== isLarge);
    setLastToggle({ opened, subject });
    setQuery({ toggled: differing.length === groups.length ? "*" : differing.join(), find: "", scope });
  };
  const toggle = (name) =>
    closed.includes(name)
      ? close(
          closed.filter((other) => other !== name),
          name,
        )
      : close([...closed, name]);

  const { boxes, edges, width, height } = useMemo(
    () => layOut(isolated ? neighborhoodOf(items, isolated) : items, new Set(closed)),
    [items, isolated, closed.join()],
  );
  const lines = useMemo(() => {
    const related = relativesOf(items, selected);
    const traced = edges.filter(({ from, to }) => related.has(from) && related.has(to));
    return html`<path d=${edges.map(edgePath).join("")} /><path class="traced" d=${traced.map(edgePath).join("")} />`;
  }, [edges, selected]);

  const findTarget = () => {
    if (match) return boxOf(boxes, match.name);
    if (isolated || !lastToggle || lastToggle.subject !== subject) return boxOf(boxes, subject);
    return boxes.find(({ item }) => item.name === lastToggle.opened);
  };

  const matching = new Set(matches);
  const renderBox = (box) => {
    const { name, tasks } = box.item;
    const marks = {
      "aria-current": name === selected,
      "data-match": name === match?.name ? "current" : !box.isOpen && tasks.some((task) => matching.has(task)),
    };
    return html`<${Step} key=${name} box=${box} steps=${tasks.flatMap((task) => byName.get(task) ?? [])}
      marks=${marks} href=${taskLink(name, "", { scope })} onToggle=${() => toggle(name)} />`;
  };
  const onFind = (text) => {
    setPosition(0);
    setQuery({ find: text });
  };
  const footer = steps.length
    ? html`<${Legend} steps=${steps} find=${find} onFind=${onFind} />`
    : html`<span class="dim">${plural(spec.tasks.length, "task")}. Select one to trace its dependencies.</span>`;
  return html`
    <div class="toolbar">
      <input type="search" aria-label="Find a task" placeholder="Find a task" value=${query.find ?? ""}
        onInput=${(event) => onFind(event.target.value)}
        onKeyDown=${({ key, shiftKey }) => key === "Enter" && setPosition(position + (shiftKey ? -1 : 1))} />
      <span class="dim" aria-live="polite">
        ${find && (match ? `${matches.indexOf(match.name) + 1} of ${matches.length}` : "No matches")}
      </span>
      ${match && html`<a href=${taskLink(match.name)}>Select ${match.name}</a>`}
      ${matches.length > 1 && html`<button title="Next match (Enter)" onClick=${() => setPosition(position + 1)}>Next</button>`}
      <div class="tools">
        ${
          canIsolate &&
          html`<button onClick=${toggleScope}>
            ${isolated ? `Show all ${plural(spec.tasks.length, "task")}` : "Show neighbors"}
          </button>`
        }
        ${
          groups.length > 0 &&
          !isolated &&
          html`<button onClick=${() => close([])}>Expand all</button>
            <button onClick=${() => close(groups)}>Collapse all</button>`
        }
      </div>
    </div>
    <${Viewport} width=${width} height=${height} footer=${footer} target=${findTarget()}>
      <svg class="edges" width=${width} height=${height} aria-hidden="true">${lines}</svg>
      ${boxes.map(renderBox)}
    <//>`;
}
