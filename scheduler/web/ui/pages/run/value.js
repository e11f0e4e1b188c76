// Shows a value in the Python SDK's encoding (`docs/design/python.md#function-tasks`) in a notation close to Python's.

const SCALAR = /"(?:[^"\\]|\\.)*"|[\w.+-]+/g;
const WORDS = new Map(Object.entries({ null: "None", true: "True", false: "False" }));
const CLASS_TAGS = ["dataclass", "model", "enum", "namedtuple", "registered"];

const items = (values) => values.map(format).join(", ");
const mapping = (pairs) => `{${pairs.map(([key, value]) => `${format(key)}: ${format(value)}`).join(", ")}}`;

/** Formats a tree whose scalars and keys are already text. */
function format(tree) {
  if (typeof tree === "string") return tree;
  if (Array.isArray(tree)) return `[${items(tree)}]`;
  const entries = Object.entries(tree);
  const tag = entries.length === 1 && entries[0][0].match(/^"\$(.+)"$/)?.[1];
  if (!tag) return mapping(entries);
  const [[, payload]] = entries;
  if (tag === "dict") return mapping(payload);
  if (tag === "tuple") return `(${items(payload)}${payload.length === 1 ? "," : ""})`;
  if (CLASS_TAGS.includes(tag)) return `${JSON.parse(payload[1])}(${format(payload[2])})`;
  return `${tag === "bytes" ? "b64decode" : tag}(${items([payload].flat())})`;
}

export function formatValue(line) {
  // The SDK leaves out the quotes of a string that cannot be mistaken for JSON.
  if (!/^["[{]/.test(line)) return WORDS.get(line) ?? line;
  // Quote every scalar first, because `JSON.parse` rounds large integers, rejects NaN and sorts numeric keys.
  const toText = (token) => (token.startsWith('"') ? JSON.stringify(JSON.parse(token)) : (WORDS.get(token) ?? token));
  try {
    return format(JSON.parse(line.replace(SCALAR, (token) => JSON.stringify(toText(token)))));
  } catch {
    return line;
  }
}
