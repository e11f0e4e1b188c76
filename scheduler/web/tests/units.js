import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { windowAt } from "../page/pages/lineage/axis.js";
import { bands } from "../page/pages/lineage/merge.js";
import { difference } from "../page/parts/difference.js";
import { LogLines } from "../page/parts/log-lines.js";
import { plain, styled } from "../page/parts/terminal.js";

describe("parts that need no browser", () => {
  it("joins a line over pieces, and orders the streams by time", () => {
    const log = new LogLines();
    log.add({ stream: "stdout", offset: 0, text: "one\n\ntw", written_ms: 2 });
    log.add({ stream: "stderr", offset: 0, text: "early\n", written_ms: 1 });
    log.add({ stream: "stdout", offset: 7, text: "o\n", written_ms: 3 });
    assert.deepEqual([log.lines.map((line) => line.text), log.cut], [["early", "one", "", "two"], false]);
  });

  it("puts stderr last among lines of one time, whichever came first", () => {
    const log = new LogLines();
    for (const stream of ["stderr", "stdout"]) log.add({ stream, offset: 0, text: "a\n", written_ms: 1 });
    assert.equal(log.lines[1].stream, "stderr");
  });

  it("bounds the number and the length of lines", () => {
    const log = new LogLines();
    log.add({ stream: "stdout", offset: 0, text: "a\n".repeat(50_000) + "b".repeat(50_000) });
    assert.deepEqual([log.lines.length, log.lines.at(-1).text.length, log.cut], [20_000, 2_000, true]);
  });

  it("shows of a line what a terminal would", () => {
    assert.equal(plain("10%\r\x1b[31m100%\x1b[0m\u202e\r"), "100%");
  });

  it("takes colours from a line, and nothing that hides text", () => {
    for (const [line, shown] of [
      ["a\x1b[1;31mb\x1b[22mc\x1b(B\x1b[m\x1b[Kd", "a:,b:bold red,c:red,d:"],
      ["\x1b[92ma\x1b[38;5;21mb\x1b[38:2::250:200:0mc\x1b[39md", "a:green,b:blue,c:yellow,d:"],
      ["\x1b[8;48;2;1;31;4ma\x1b[999;38mb", "a:,b:gray"],
    ]) {
      assert.equal(String(styled(line).map(({ text, styles }) => `${text}:${styles}`)), shown);
    }
  });

  it("names a window in the zone of its job, and a larger one if it is too short", () => {
    const [ms, hour] = [Date.parse("2026-03-01T23:30Z"), { size: "hour" }];
    assert.deepEqual(
      [windowAt(hour, ms), windowAt(hour, ms, 7_200_000), windowAt({ size: "day in Europe/Berlin" }, ms)],
      ["2026-03-01T23", "2026-03-01", "2026-03-02"],
    );
  });

  it("joins edges that share a window, and many that are side by side", () => {
    const count = (hours, hoursOfResult) => {
      const row = (job, size) =>
        Array.from({ length: hours / size }, (_, at) => ({ job, span: { from_ms: at * size, until_ms: (at + 1) * size } }));
      const edges = Array.from({ length: hours }, (_, from) => ({ from, to: hours + Math.floor(from / hoursOfResult) }));
      return bands({ windows: [...row("in", 1), ...row("out", hoursOfResult)], edges }).length;
    };
    assert.deepEqual([count(48, 24), count(24, 1), count(500, 1)], [2, 24, 1]);
  });

  it("finds the lines that differ", () => {
    assert.equal(difference("a\nb\nc\nd\n", "a\nc\nx\nd\n").flat().join(""), " a-b c+x d");
  });
});
