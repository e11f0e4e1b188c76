/** Above so many pairs of lines, all that lies between the first and the last change counts as replaced. */
const PAIRS_MAX = 4_000_000;

/** The lines of two texts as `[sign, line]`, with the sign `-`, `+` or a space. It keeps a longest common subsequence. */
export function difference(before, after) {
  const [old, fresh] = [before, after].map((text) => text.trimEnd().split("\n"));
  const shorter = Math.min(old.length, fresh.length);
  let [head, tail] = [0, 0];
  while (head < shorter && old[head] === fresh[head]) head++;
  while (head + tail < shorter && old.at(-1 - tail) === fresh.at(-1 - tail)) tail++;
  const middle = compare(old.slice(head, old.length - tail), fresh.slice(head, fresh.length - tail));
  return [...signed(" ", old.slice(0, head)), ...middle, ...signed(" ", old.slice(old.length - tail))];
}

const signed = (sign, lines) => lines.map((line) => [sign, line]);

function compare(old, fresh) {
  if (old.length * fresh.length > PAIRS_MAX) return [...signed("-", old), ...signed("+", fresh)];
  // How many lines the rests from two places on have in common.
  const common = Array.from({ length: old.length + 1 }, () => new Uint16Array(fresh.length + 1));
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = fresh.length - 1; j >= 0; j--) {
      common[i][j] = old[i] === fresh[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const lines = [];
  let [i, j] = [0, 0];
  while (i < old.length && j < fresh.length) {
    if (old[i] === fresh[j]) {
      lines.push([" ", old[i++]]);
      j++;
    } else {
      lines.push(common[i + 1][j] >= common[i][j + 1] ? ["-", old[i++]] : ["+", fresh[j++]]);
    }
  }
  return [...lines, ...signed("-", old.slice(i)), ...signed("+", fresh.slice(j))];
}
