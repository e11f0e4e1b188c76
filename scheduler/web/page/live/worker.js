// Holds the one connection that all tabs share. Each tab says what it follows. When that changes or the connection
// breaks, the worker connects again, and each log goes on at its next byte.

import { jsonLines } from "../lines.js";

/** Changes that come together make one new connection. */
const GATHER_MS = 15;
const RETRY_MS = 2000;
/** The server sends a line every five seconds. */
const SILENCE_MS = 15_000;

/** By the port of a tab: `{ target, offset, done }` for the name of each of its topics. */
const tabs = new Map();
let csrfToken, connection, timer;
let brokeAt = -Infinity;

function welcome(port) {
  port.onmessage = ({ data }) => {
    const known = tabs.get(port);
    tabs.set(port, new Map(data.topics.map(([name, target]) => [name, known?.get(name) ?? { target }])));
    csrfToken = data.csrfToken;
    // A tab holds its lock until it is closed or has crashed.
    if (!known && data.lock) navigator.locks.request(data.lock, () => forget(port));
    connectIn(GATHER_MS);
  };
}

function forget(port) {
  tabs.delete(port);
  connectIn(GATHER_MS);
}

function connectIn(ms) {
  if (ms === RETRY_MS && timer) return;
  clearTimeout(timer);
  timer = setTimeout(connect, ms);
}

function tellAll(message) {
  for (const port of tabs.keys()) port.postMessage(message);
}

function resumed({ target, offset }) {
  if (offset === undefined) return target;
  const url = new URL(target, location.origin);
  url.searchParams.delete("tail_lines");
  url.searchParams.set("offset", offset);
  return url.pathname + url.search;
}

function deliver(line) {
  for (const [port, topics] of tabs) {
    const topic = topics.get(line.topic);
    if (!topic) continue;
    topic.offset = line.data?.next_offset ?? topic.offset;
    topic.done ||= line.data?.complete;
    port.postMessage(line);
  }
}

/** A single break of a connection that has worked is mended at once. People hear of all others. */
function broke(hasWorked, trouble) {
  const isSingle = hasWorked && performance.now() - brokeAt > RETRY_MS;
  brokeAt = performance.now();
  if (!isSingle) tellAll({ trouble });
  connectIn(isSingle ? GATHER_MS : RETRY_MS);
}

async function connect() {
  timer = null;
  connection?.abort();
  const own = (connection = new AbortController());
  const open = [...tabs.values()].flatMap((topics) => [...topics]).filter(([, topic]) => !topic.done);
  if (!open.length) return;
  const body = JSON.stringify({ topics: Object.fromEntries(open.map(([name, topic]) => [name, resumed(topic)])) });
  let silence = setTimeout(() => own.abort(), SILENCE_MS);
  let opened = false;
  let trouble = "the server does not answer";
  try {
    const headers = { "berth-csrf": csrfToken };
    const response = await fetch("/v1/live", { method: "POST", headers, body, signal: own.signal });
    if (response.status === 401) return tellAll(await response.json());
    if (!response.ok) return void (trouble = (await response.json()).error.message);
    opened = true;
    tellAll({ trouble: null });
    for await (const line of jsonLines(response)) {
      if (connection !== own) return;
      clearTimeout(silence);
      silence = setTimeout(() => own.abort(), SILENCE_MS);
      deliver(line);
    }
  } catch {
    // A connection that breaks is treated like one that ends.
  } finally {
    clearTimeout(silence);
    if (connection === own) broke(opened && !own.signal.aborted, trouble);
  }
}

if ("onconnect" in self) self.onconnect = (event) => welcome(event.ports[0]);
else welcome(self);
