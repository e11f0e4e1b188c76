// Changes the fields in the text of a query. Only the servers know the rest of its language.

import { here } from "../../address.js";

const parts = (text) => text.match(/(?:"[^"]*"?|[^\s"])+/g) ?? [];

export function valueOf(text, field) {
  const part = parts(text).find((part) => part.startsWith(`${field}:`));
  return part?.slice(field.length + 1) ?? "";
}

/** The address of a new search with these values of fields. An empty value takes its field out. */
export function narrowed(text, values) {
  const others = parts(text).filter((part) => !Object.keys(values).some((field) => part.startsWith(`${field}:`)));
  const added = Object.entries(values).flatMap(([field, value]) => (value ? `${field}:${value}` : []));
  return here({ q: [...others, ...added].join(" "), from: "", open: "" });
}
