// Shows of a line what a terminal would: its text, with colours. A style ends with its line, so that any line can be shown alone.

/** Sequences for terminals, and characters that would hide or reorder text. */
const CONTROLS =
  /\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(\x07|\x1b\\)|\x1b[()][0-~]|[\0-\b\v-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g;
const STYLES = /\x1b\[([\d;:]*)m/;
/** In the order of their codes. The style sheet has one readable shade of each, so no task can hide its text. */
const COLOURS = ["gray", "red", "green", "yellow", "blue", "magenta", "cyan", "white"];
const CHANGES = {
  1: { weight: "bold" },
  3: { slant: "italic" },
  4: { line: "underline" },
  22: { weight: null },
  23: { slant: null },
  24: { line: null },
  39: { colour: null },
};

/** The text after the last carriage return. */
const visible = (text) => text.split("\r").findLast(Boolean) ?? "";

export const plain = (text) => visible(text).replace(CONTROLS, "");

/** The parts of a line, each as `{ text, styles }`. */
export function styled(line) {
  let style = {};
  const parts = [];
  for (const [at, piece] of visible(line).split(STYLES).entries()) {
    if (at % 2) style = changed(style, piece);
    else parts.push({ text: plain(piece), styles: Object.values(style).filter(Boolean).join(" ") });
  }
  return parts.filter(({ text }) => text);
}

function changed(style, sequence) {
  const codes = sequence.split(/;|:+/).map(Number);
  while (codes.length) {
    const code = codes.shift();
    // Colours of the background and of underlines are read, and not shown.
    const given = [38, 48, 58].includes(code) && takeColour(codes);
    const colour = code === 38 ? given : (COLOURS[code - 30] ?? COLOURS[code - 90]);
    style = code === 0 ? {} : { ...style, ...CHANGES[code], ...(colour && { colour }) };
  }
  return style;
}

/** Takes `2;RED;GREEN;BLUE` or `5;INDEX` from the codes. */
function takeColour(codes) {
  if (codes.shift() === 2) return nearest(codes.splice(0, 3));
  const index = codes.shift();
  if (index < 16) return COLOURS[index % 8];
  return index < 232 ? nearest([36, 6, 1].map((step) => Math.floor((index - 16) / step) % 6)) : "gray";
}

const nearest = (rgb) => COLOURS[rgb.reduce((bits, part, at) => bits | ((part > Math.max(...rgb) / 2) << at), 0)];
