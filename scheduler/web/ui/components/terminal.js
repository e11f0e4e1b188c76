// Renders ANSI colors and carriage returns. Styles reset at the end of a line, so each line renders independently.
// biome-ignore-all lint/suspicious/noControlCharactersInRegex: Matching them is the purpose of this module.

/** Escape sequences, and control characters that could hide or reorder text. */
const CONTROLS =
  /\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(\x07|\x1b\\)|\x1b[()][0-~]|[\0-\b\v-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g;
const STYLES = /\x1b\[([\d;:]*)m/;
/** In SGR code order. The style sheet has one readable shade of each, so a task cannot hide its text. */
const COLORS = ["gray", "red", "green", "yellow", "blue", "magenta", "cyan", "white"];
const SGR_ATTRIBUTES = {
  1: { weight: "bold" },
  3: { slant: "italic" },
  4: { line: "underline" },
  22: { weight: null },
  23: { slant: null },
  24: { line: null },
  39: { color: null },
};

/** The text after the last carriage return. */
const visible = (text) => text.split("\r").findLast(Boolean) ?? "";

export const toPlainText = (text) => visible(text).replace(CONTROLS, "");

/** Splits a line into `{ text, styles }` segments. */
export function parseStyles(line) {
  let style = {};
  const parts = [];
  for (const [position, segment] of visible(line).split(STYLES).entries()) {
    if (position % 2) style = applySgr(style, segment);
    else parts.push({ text: toPlainText(segment), styles: Object.values(style).filter(Boolean).join(" ") });
  }
  return parts.filter(({ text }) => text);
}

function applySgr(style, sequence) {
  const codes = sequence.split(/;|:+/).map(Number);
  while (codes.length) {
    const code = codes.shift();
    // Background and underline colors are parsed but ignored.
    const extended = [38, 48, 58].includes(code) && takeColor(codes);
    const color = code === 38 ? extended : (COLORS[code - 30] ?? COLORS[code - 90]);
    style = code === 0 ? {} : { ...style, ...SGR_ATTRIBUTES[code], ...(color && { color }) };
  }
  return style;
}

/** Consumes `2;RED;GREEN;BLUE` or `5;INDEX` from `codes`. */
function takeColor(codes) {
  if (codes.shift() === 2) return nearestColor(codes.splice(0, 3));
  const index = codes.shift();
  if (index < 16) return COLORS[index % 8];
  return index < 232 ? nearestColor([36, 6, 1].map((step) => Math.floor((index - 16) / step) % 6)) : "gray";
}

const nearestColor = (rgb) =>
  COLORS[rgb.reduce((bits, part, position) => bits | (Number(part > Math.max(...rgb) / 2) << position), 0)];
