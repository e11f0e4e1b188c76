// Lays out a task graph from left to right with dagre. Each open group is laid out on its own, and is then one box of
// the graph around it, so an edge that crosses the border of a group ends at that border.

import { Graph, layout } from "../../vendor/dagre.js";

const HEIGHT = 54;
/** Enough for about 60 characters, as in the longest names of dbt models. */
const NAME_WIDTH_MAX = 520;
const CONDITION_HEIGHT = 20;
const GROUP_HEADER = 38;
const GROUP_PADDING = 14;
const COLUMN_GAP_MIN = 36;
const COLUMN_GAP_MAX = 240;
/** Keeps an edge that points left apart from those that point right. */
const BACK_EDGE_OFFSET = 16;
/** dagre adds nodes for each column that an edge crosses. Beyond this many, the longest edges are drawn directly. */
const ROUTED_COLUMNS_MAX = 600;
/** No task can have this name. */
const START = "#start";

/**
 * A task or a group. `groups` are those around it, outermost first, and `tasks` names all tasks in it.
 * @typedef {Schemas["SpecSummary.Task"] & { label: string, groups: string[], tasks: string[], members: Item[] }} Item
 * @typedef {{ item: Item, isOpen: boolean, x: number, y: number, width: number, height: number }} Box
 */

/**
 * Returns the tasks and groups of a spec by name, each group before its members.
 * @param {Schemas["SpecSummary"]} spec
 */
export function itemsOf(spec) {
  const declared = new Map(spec.groups.map((group) => [group.name, group]));
  /** @type {Map<string, Item>} */
  const items = new Map();
  for (const task of spec.tasks) {
    const prefixes = [...task.name.matchAll(/\./g)].map(({ index }) => task.name.slice(0, index));
    const path = [...prefixes.filter((prefix) => declared.has(prefix)), task.name];
    for (const [depth, name] of path.entries()) {
      if (!items.has(name)) {
        const parent = items.get(path[depth - 1]);
        const label = parent ? name.slice(parent.name.length + 1) : name;
        items.set(name, {
          ...(declared.get(name) ?? task),
          label,
          groups: path.slice(0, depth),
          tasks: [],
          members: [],
        });
        parent?.members.push(items.get(name));
      }
      items.get(name).tasks.push(task.name);
    }
  }
  return items;
}

/** Returns the names of a task, of everything upstream and downstream of it, and of their groups. */
export function relativesOf(items, name) {
  const tasks = [...items.values()].filter((item) => !item.members.length);
  const followers = new Map(tasks.map((task) => [task.name, []]));
  for (const task of tasks) for (const upstream of task.after) followers.get(upstream).push(task.name);
  const reach = (neighbors) => {
    const found = new Set(followers.has(name) ? [name] : []);
    for (const current of found) for (const next of neighbors(current)) found.add(next);
    return [...found];
  };
  const found = [...reach((task) => items.get(task).after), ...reach((task) => followers.get(task))];
  return new Set(found.flatMap((task) => [task, ...items.get(task).groups]));
}

/**
 * Returns a task and its direct neighbors, outside their groups and with only the edges of that task.
 * @param {Map<string, Item>} items
 * @param {string} name
 */
export function neighborhoodOf(items, name) {
  /** @type {Map<string, Item>} */
  const found = new Map();
  const add = (item, after) => found.set(item.name, { ...item, label: item.name, groups: [], after });

  const task = items.get(name);
  for (const upstream of task.after) add(items.get(upstream), []);
  add(task, task.after);
  for (const item of items.values()) {
    if (!item.members.length && item.after.includes(name)) add(item, [name]);
  }
  return found;
}

/** Returns the dependencies between the members of one group. */
function edgesBetween(members, items) {
  const owners = new Map(members.flatMap((member) => member.tasks.map((task) => [task, member.name])));
  const after = (names) => names.flatMap((name) => items.get(name).after);
  return members.flatMap(({ name, tasks, handler }) => {
    // A handler follows every task of the job. The edges from the last ones say the same.
    const implied = new Set(handler ? after(after(tasks).filter((task) => owners.get(task) !== name)) : []);
    const sources = new Set(after(tasks).map((task) => !implied.has(task) && owners.get(task)));
    return [...sources].filter((from) => from && from !== name).map((from) => ({ from, to: name }));
  });
}

/** Adds all edges to dagre's graph or, if it would take too long to route them, the shortest ones. */
function addEdges(graph, edges) {
  const columns = new Map();
  const column = (name) => columns.get(name) ?? 0;
  for (const { from, to } of edges) columns.set(to, Math.max(column(to), column(from) + 1));
  const span = ({ from, to }) => Math.max(1, column(to) - column(from));
  if (edges.reduce((sum, edge) => sum + span(edge), 0) <= ROUTED_COLUMNS_MAX) {
    for (const { from, to } of edges) graph.setEdge(from, to, {});
    return;
  }
  // Tie every box to its column, so that the edges that dagre does not see also point to the right.
  const first = graph.nodes().filter((name) => !column(name));
  graph.setNode(START, { width: 0, height: 0 });
  for (const name of first) graph.setEdge(START, name, {});
  let budget = ROUTED_COLUMNS_MAX - columns.size;
  for (const edge of edges.toSorted((one, other) => span(one) - span(other))) {
    const isNeeded = graph.inEdges(edge.to).length === 0;
    if (!isNeeded) budget -= span(edge);
    if (isNeeded || budget >= 0) graph.setEdge(edge.from, edge.to, { minlen: span(edge) });
  }
}

let canvas;

/** Returns the width of a task's name in the page's font, which differs between hosts. Without a page, estimates it. */
function textWidth(name) {
  if (!globalThis.document) return name.length * 9;
  if (!canvas) {
    const { fontSize, fontFamily } = getComputedStyle(document.body);
    canvas = document.createElement("canvas").getContext("2d");
    canvas.font = `600 ${fontSize} ${fontFamily}`;
  }
  return canvas.measureText(name).width;
}

/** Returns the size of an item's box and, for an open group, the layout inside it. */
function measure(item, items, closed) {
  const condition = item.condition ? CONDITION_HEIGHT : 0;
  const nameWidth = Math.min(NAME_WIDTH_MAX, Math.ceil(textWidth(item.label))) + (item.array ? 108 : 52);
  const conditionWidth = Math.min(280, (item.condition?.length ?? 0) * 6.7 + 44);
  const width = Math.max(item.array || item.members.length ? 176 : 148, nameWidth, conditionWidth);
  if (!item.members.length || closed.has(item.name)) return { width, height: HEIGHT + condition };
  const inner = layOut(items, closed, item.members);
  const top = GROUP_HEADER + condition;
  const height = top + inner.height + GROUP_PADDING;
  return { inner, top, width: Math.max(width + 60, inner.width + 2 * GROUP_PADDING), height };
}

function translate({ boxes, edges }, x, y) {
  const move = (point) => ({ ...point, x: point.x + x, y: point.y + y });
  return { boxes: boxes.map(move), edges: edges.map((edge) => ({ ...edge, points: edge.points.map(move) })) };
}

/**
 * @param {Map<string, Item>} items
 * @param {Set<string>} closed The groups whose members are hidden.
 * @returns {{ boxes: Box[], edges: { from: string, to: string, points: object[] }[], width: number, height: number }}
 */
export function layOut(items, closed, members = [...items.values()].filter((item) => !item.groups.length)) {
  // dagre keeps nodes in plain objects, where a task named `constructor` would already exist.
  const id = (name) => `:${name}`;
  const graph = new Graph();
  for (const item of members) graph.setNode(id(item.name), measure(item, items, closed));
  // In a larger graph, edges climb further, and need more room to be told apart.
  const stacked = graph.nodes().reduce((sum, name) => sum + graph.node(name).height, 0);
  const ranksep = Math.max(COLUMN_GAP_MIN, Math.min(COLUMN_GAP_MAX, Math.round(stacked / 40)));
  graph.setGraph({ rankdir: "LR", ranksep, nodesep: Math.max(18, ranksep / 4), edgesep: 10 });
  const dependencies = edgesBetween(members, items);
  addEdges(
    graph,
    dependencies.map(({ from, to }) => ({ from: id(from), to: id(to) })),
  );
  layout(graph);

  const nodes = members.map(({ name }) => graph.node(id(name)));
  const widths = new Map();
  for (const { x, width } of nodes) widths.set(x, Math.max(widths.get(x) ?? 0, width));
  // An edge is horizontal within a column and bends only between columns, so it passes through no box.
  const across = ({ x, y }) => (widths.has(x) ? [-1, 1].map((side) => ({ x: x + (side * widths.get(x)) / 2, y })) : []);
  const edges = dependencies.map(({ from, to }) => {
    const source = graph.node(id(from));
    const target = graph.node(id(to));
    const via = graph.edge(id(from), id(to))?.points.slice(1, -1) ?? [];
    // A path that leaves a group and enters it again has an edge that points left.
    const direction = target.x < source.x ? -1 : 1;
    const along = (point) => (direction > 0 ? across(point) : across(point).reverse());
    const start = { x: source.x + (direction * source.width) / 2, y: source.y };
    const end = { x: target.x - (direction * target.width) / 2, y: target.y };
    const approach = { x: along(target)[0].x - direction * 6, y: target.y };
    const points = [start, along(source)[1], ...via.flatMap(along), approach, end];
    if (direction < 0) for (const point of [...points.slice(0, 2), approach, end]) point.y += BACK_EDGE_OFFSET;
    return { from, to, points };
  });
  const parts = nodes.flatMap(({ x, y, width, height, inner, top }, position) => {
    const box = { item: members[position], isOpen: Boolean(inner), x: x - width / 2, y: y - height / 2, width, height };
    return [{ boxes: [box], edges: [] }, ...(inner ? [translate(inner, x - inner.width / 2, box.y + top)] : [])];
  });
  const boxes = parts.flatMap((part) => part.boxes);
  const levels = [...new Set(edges.flatMap(({ points }) => points.map(({ y }) => y)))];
  const left = Math.min(...boxes.map(({ x }) => x));
  const top = Math.min(...boxes.map(({ y }) => y), ...levels);
  return {
    ...translate({ boxes, edges: edges.concat(parts.flatMap((part) => part.edges)) }, -left, -top),
    width: Math.max(...boxes.map(({ x, width }) => x + width)) - left,
    height: Math.max(...boxes.map(({ y, height }) => y + height), ...levels) - top,
  };
}

/** Returns the SVG path of an edge, with its arrowhead. */
export function edgePath({ points }) {
  const curves = points.slice(1).map(({ x, y }, previous) => {
    const middle = (points[previous].x + x) / 2;
    return `C${middle} ${points[previous].y} ${middle} ${y} ${x} ${y}`;
  });
  const head = points.at(-1).x < points[0].x ? "m6 -4l-5 4l5 4" : "m-6 -4l5 4l-5 4";
  return `M${points[0].x} ${points[0].y}${curves.join("")}${head}`;
}
