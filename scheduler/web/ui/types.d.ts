// The types of the REST API. `cargo xtask lint` generates `openapi.d.ts` from the OpenAPI document.

import type { components, paths } from "../openapi.js";

type Segment<Text> = Text extends `{${string}}` ? string | number : Text;
type Split<Text> = Text extends `${infer Head}/${infer Rest}` ? [Segment<Head>, ...Split<Rest>] : [Segment<Text>];
type Segments<Path> = Path extends `/v1/${infer Rest}` ? Readonly<Split<Rest>> : never;
type Body<Item> = Item extends { get: { responses: { 200: { content: { "application/json": infer Json } } } } }
  ? Json
  : never;

declare global {
  var trustedTypes: { createPolicy(name: string, rules: object): { createScriptURL(url: string): string } } | undefined;

  type Schemas = components["schemas"];
  /** A component's properties, of which those that come from the API are typed. */
  type Props<Typed> = Typed & Record<string, any>;
  /** The query of the page's URL. */
  type Query = Record<string, string>;
  /** The segments of any REST path, such as `["runs", id]`. */
  type ApiPath = Segments<keyof paths>;
  /** The response to a GET request for these segments. It is untyped if they are. */
  type Reply<Parts> = 0 extends 1 & Parts
    ? any
    : { [Path in keyof paths]: Parts extends Segments<Path> ? Body<paths[Path]> : never }[keyof paths];
  /** A URL that carries the type of its response. */
  type Target<Data> = string & { reply?: Data };
  type Loading<Data> = { data?: Data; error?: Error & { status?: number; code?: string } };
}
