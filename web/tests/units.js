import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { difference } from "../page/parts/difference.js";
import { LogLines, plain } from "../page/parts/log-lines.js";

describe("parts that need no browser", () => {
  it("joins a line over pieces, and orders the streams by time", () => {
    const log = new LogLines();
    log.add({ stream: "stdout", offset: 0, text: "one\n\ntw", written_ms: 2 });
    log.add({ stream: "stderr", offset: 0, text: "early\n", written_ms: 1 });
    log.add({ stream: "stdout", offset: 7, text: "o\n", written_ms: 3 });
    assert.deepEqual([log.lines.map((line) => line.text), log.cut], [["early", "one", "", "two"], false]);
  });

  it("bounds the number and the length of lines", () => {
    const log = new LogLines();
    log.add({ stream: "stdout", offset: 0, text: "a\n".repeat(50_000) + "b".repeat(50_000) });
    assert.deepEqual([log.lines.length, log.lines.at(-1).text.length, log.cut], [20_000, 2_000, true]);
  });

  it("shows of a line what a terminal would", () => {
    assert.equal(plain("10%\r\x1b[31m100%\x1b[0m\u202e\r"), "100%");
  });

  it("finds the lines that differ", () => {
    assert.equal(difference("a\nb\nc\nd\n", "a\nc\nx\nd\n").flat().join(""), " a-b c+x d");
  });
});
