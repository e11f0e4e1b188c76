import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { windowAt } from "../ui/pages/lineage/axis.js";
import { bands } from "../ui/pages/lineage/merge.js";
import { formatValue } from "../ui/pages/run/value.js";
import { diff } from "../ui/components/diff.js";
import { itemsOf, layOut } from "../ui/components/graph/layout.js";
import { highlight } from "../ui/components/highlight.js";
import { LogLines } from "../ui/components/log-lines.js";
import { parseStyles, toPlainText } from "../ui/components/terminal.js";

describe("modules that need no browser", () => {
  it("joins a line across chunks, and orders the streams by time", () => {
    const log = new LogLines();
    log.add({ stream: "stdout", offset: 0, text: "one\n\ntw", written_ms: 2 });
    log.add({ stream: "stderr", offset: 0, text: "early\n", written_ms: 1 });
    log.add({ stream: "stdout", offset: 7, text: "o\n", written_ms: 3 });
    assert.deepEqual([log.lines.map((line) => line.text), log.truncated], [["early", "one", "", "two"], false]);
  });

  it("puts stderr last among lines with the same timestamp", () => {
    const log = new LogLines();
    for (const stream of ["stderr", "stdout"]) log.add({ stream, offset: 0, text: "a\n", written_ms: 1 });
    assert.equal(log.lines[1].stream, "stderr");
  });

  it("gives the lines of a record or traceback its level", () => {
    const lines = [
      ["INFO flows.py:3 no ERROR here", "info"],
      ["2026-01-01 10:00:00 [WARN] slow", "warning"],
      ["  continued", "warning"],
      ['{"level": "debug"}', "debug"],
      ["Traceback (most recent call last):", "error"],
      ["    log(INFO)", "error"],
      ["KeyError: 'CHF'", "error"],
      ["the second line of its message", "error"],
      ["flows.py:4: FutureWarning: old", "warning"],
      ["DEBUG next", "debug"],
      ["plain", undefined],
    ];
    const log = new LogLines();
    for (const text of lines.map(([text]) => text).join("\n")) log.add({ stream: "stderr", offset: 0, text });
    assert.deepEqual(
      log.lines.map(({ text, level }) => [text, level]),
      lines,
    );
  });

  it("shows a result without its encoding, and without changing it", () => {
    for (const [line, expected = line] of [
      ['{"2":[1180591620717411303424,NaN,1.0],"1":null}', '{"2": [1180591620717411303424, NaN, 1.0], "1": None}'],
      ['{"$dict":[[{"$tuple":[true]},"Z\\u00fcrich \\"null\\""]]}', '{(True,): "Zürich \\"null\\""}'],
      ['{"$dataclass":["flows","Batch",{"day":{"$date":"2026-01-01"}}]}', 'Batch({"day": date("2026-01-01")})'],
      ["null", "None"],
      ["a bare null"],
      ['{"$dict":7}'],
      ["[".repeat(8000)],
    ]) {
      assert.equal(formatValue(line), expected);
    }
  });

  it("draws an edge back into a group without crossing a box", () => {
    const upstream = { "group.first": [], outside: ["group.first"], "group.last": ["outside"] };
    const tasks = Object.entries(upstream).map(([name, after]) => ({ name, after }));
    const { boxes, edges } = layOut(itemsOf({ tasks, groups: [{ name: "group" }] }), new Set(["group"]));
    const [left, right] = boxes.toSorted((one, other) => one.x - other.x);
    assert.equal(edges.length, 2);
    assert.ok(edges.flatMap(({ points }) => points).every(({ x }) => left.x + left.width <= x && x <= right.x));
  });

  it("highlights source without changing its text", () => {
    const source = ['x = """<span class="a">', "&lt;</span> 'b'", '"""', "", "y = 1 < 2 & 3"];
    const lines = highlight("a.py", source.join("\r\n"));
    assert.deepEqual(
      lines.map((tokens) => tokens.map(({ text }) => text).join("")),
      source,
    );
    assert.equal(lines[1][0].scope, "hljs-string");
  });

  for (const [shape, upstream] of Object.entries({
    chain: (at) => [at - 1, 0],
    fan: (at) => (at < 499 ? [0] : [...Array(499).keys()]),
    tangle: (at) => [7919 % at, 104729 % at, at - 40],
  })) {
    it(`lays out a ${shape} of 500 tasks with every edge pointing right, and no overlap`, () => {
      const name = (at) => (at ? `t${at}` : "constructor");
      const after = (at) => [...new Set(upstream(at))].filter((other) => other >= 0 && other < at).map(name);
      const tasks = Array.from({ length: 500 }, (_, at) => ({ name: name(at), after: after(at) }));
      const { boxes, edges } = layOut(itemsOf({ tasks, groups: [] }), new Set());
      assert.equal(edges.length, tasks.flatMap((task) => task.after).length);
      assert.ok(edges.every(({ points }) => points[0].x < points.at(-1).x));
      const isBefore = (one, other) => one.x + one.width <= other.x || one.y + one.height <= other.y;
      assert.ok(boxes.every((a) => boxes.every((b) => a === b || isBefore(a, b) || isBefore(b, a))));
    });
  }

  it("bounds the number and the length of lines", () => {
    const log = new LogLines();
    log.add({ stream: "stdout", offset: 0, text: "a\n".repeat(50_000) + "b".repeat(50_000) });
    assert.deepEqual([log.lines.length, log.lines.at(-1).text.length, log.truncated], [20_000, 2_000, true]);
  });

  it("renders a line as a terminal would", () => {
    assert.equal(toPlainText("10%\r\x1b[31m100%\x1b[0m\u202e\r"), "100%");
  });

  it("parses colors, and ignores styles that hide text", () => {
    for (const [line, expected] of [
      ["a\x1b[1;31mb\x1b[22mc\x1b(B\x1b[m\x1b[Kd", "a:,b:bold red,c:red,d:"],
      ["\x1b[92ma\x1b[38;5;21mb\x1b[38:2::250:200:0mc\x1b[39md", "a:green,b:blue,c:yellow,d:"],
      ["\x1b[8;48;2;1;31;4ma\x1b[999;38mb", "a:,b:gray"],
    ]) {
      assert.equal(String(parseStyles(line).map(({ text, styles }) => `${text}:${styles}`)), expected);
    }
  });

  it("names a window in its job's time zone, and uses a coarser unit if it is too short", () => {
    const [ms, hour] = [Date.parse("2026-03-01T23:30Z"), { size: "hour" }];
    assert.deepEqual(
      [windowAt(hour, ms), windowAt(hour, ms, 7_200_000), windowAt({ size: "day in Europe/Berlin" }, ms)],
      ["2026-03-01T23", "2026-03-01", "2026-03-02"],
    );
  });

  it("joins edges that share a window, and large numbers of adjacent edges", () => {
    const count = (hours, hoursOfResult) => {
      const row = (job, size) =>
        Array.from({ length: hours / size }, (_, index) => ({
          job,
          range: { from_ms: index * size, until_ms: (index + 1) * size },
        }));
      const edges = Array.from({ length: hours }, (_, from) => ({
        from,
        to: hours + Math.floor(from / hoursOfResult),
      }));
      return bands({ windows: [...row("in", 1), ...row("out", hoursOfResult)], edges }).length;
    };
    assert.deepEqual([count(48, 24), count(24, 1), count(500, 1)], [2, 24, 1]);
  });

  it("computes a line diff", () => {
    assert.equal(diff("a\nb\nc\nd\n", "a\nc\nx\nd\n").flat().join(""), " a-b c+x d");
  });
});
