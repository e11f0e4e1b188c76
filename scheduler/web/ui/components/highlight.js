// Syntax highlighting with highlight.js.

import bash from "../vendor/highlight-bash.js";
import python from "../vendor/highlight-python.js";
import sql from "../vendor/highlight-sql.js";
import yaml from "../vendor/highlight-yaml.js";
import hljs from "../vendor/highlight.js";

/** Longer files stay plain, because highlighting blocks the page. */
const CHARS_MAX = 200_000;
const ENTITIES = { "&amp;": "&", "&lt;": "<", "&gt;": ">", "&quot;": '"', "&#x27;": "'" };

for (const [name, grammar] of Object.entries({ bash, python, sql, yaml })) hljs.registerLanguage(name, grammar);

/** Returns each line of a file as a list of `{ text, scope }`, where `scope` has the token's CSS classes. */
export function highlight(path, content) {
  const source = content.replace(/\r\n?/g, "\n").replace(/\n$/, "");
  const language = path.split(".").at(-1);
  if (source.length > CHARS_MAX || !hljs.getLanguage(language)) {
    return source.split("\n").map((text) => [{ text, scope: null }]);
  }
  // The content security policy lets no string become markup, so turn the library's spans back into tokens.
  const markup = hljs.highlight(source, { language }).value;
  const lines = [[]];
  const scopes = [];
  for (const [token, scope] of markup.matchAll(/<span class="([^"]*)">|<\/span>|\n|[^<\n]+/g)) {
    if (scope) scopes.push(scope);
    else if (token === "</span>") scopes.pop();
    else if (token === "\n") lines.push([]);
    else lines.at(-1).push({ text: token.replace(/&[^;]+;/g, (entity) => ENTITIES[entity]), scope: scopes.at(-1) });
  }
  return lines;
}
