// Checks the web UI. `cargo xtask lint` runs this in a copy of this directory, with the packages and `openapi.json`.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import fs from "node:fs";

/** The vendored modules that are checked against their package's declarations. */
const DECLARATIONS = {
  "preact.js": 'export * from "preact";',
  "hooks.js": 'export * from "preact/hooks";',
  "htm.js": 'export { default } from "htm";',
  "dagre.js": 'export * from "@dagrejs/dagre";',
};
const UNTYPED = "declare const library: any; export default library;";

const rows = [...fs.readFileSync("ui/vendor/README.md", "utf8").matchAll(/^\| `(.+?)` \| `(.+?)` \|/gm)];
const listed = ["README.md", ...rows.map(([, file]) => file)];
const present = fs.readdirSync("ui/vendor").filter((file) => !file.endsWith(".d.ts"));
assert.deepEqual(present.sort(), listed.sort(), "ui/vendor/README.md must list every vendored file");
for (const [, file, original] of rows) {
  const path = `ui/vendor/${file}`;
  const isUnmodified = fs.readFileSync(path).equals(fs.readFileSync(`node_modules/${original}`));
  assert.ok(isUnmodified, `${path} differs from ${original} of the version in package.json; copy that file`);
  if (file.endsWith(".js")) fs.writeFileSync(path.replace(/js$/, "d.ts"), DECLARATIONS[file] ?? UNTYPED);
}

for (const [tool, ...args] of [
  [".bin/openapi-typescript", "openapi.json", "--output", "openapi.d.ts"],
  // The package `typescript` is version 5, whose compiler API openapi-typescript needs.
  ["typescript-7/bin/tsc"],
  [".bin/biome", "lint", "--error-on-warnings"],
]) {
  const { status, error } = spawnSync(`node_modules/${tool}`, args, { stdio: "inherit" });
  assert.ifError(error);
  if (status !== 0) process.exitCode = 1;
}
