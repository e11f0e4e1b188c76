// This tab's subscriptions, and its channel to the shared worker.

import { SIGNED_OUT, csrfToken, isRetryable } from "../api.js";

/** Window event whose `detail` is the reason why live updates have stopped, or null. */
export const CONNECTION_ERROR = "berth:connection-error";

const WORKER = "/ui/live/worker.js";
const RESTART_MS = 1000;

/** Maps a topic name to `{ target, listeners, last }`. */
const topics = new Map();
const uniqueName = () => crypto.getRandomValues(new Uint32Array(3)).join("-");
const isLog = (name, target) => name !== target;
const lock = holdLock();
const policy = self.trustedTypes?.createPolicy("worker", { createScriptURL: () => WORKER });
let port = startWorker();
let lastError = null;

/** Holds a Web Lock for the lifetime of this tab, and returns its name. Locks require a secure origin. */
function holdLock() {
  return new Promise((resolve) => {
    if (!navigator.locks) return resolve(null);
    navigator.locks.request(uniqueName(), ({ name }) => new Promise(() => resolve(name)));
  });
}

function startWorker() {
  const worker = new (self.SharedWorker ?? Worker)(policy?.createScriptURL("") ?? WORKER, { type: "module" });
  // The worker script failed to load.
  worker.onerror = () => setTimeout(restartWorker, RESTART_MS);
  return Object.assign("port" in worker ? worker.port : worker, { onmessage: receive });
}

function restartWorker() {
  if (port instanceof Worker) port.terminate();
  port = startWorker();
  refresh();
}

function receive({ data: line }) {
  if (line.error?.status === 401) return dispatchEvent(new Event(SIGNED_OUT));
  if ("connectionError" in line) lastError = line.connectionError;
  const topic = topics.get(line.topic);
  // Log views display their own errors.
  if (topic && !isLog(line.topic, topic.target)) topic.last = line;
  topic?.listeners.forEach((listener) => listener(line));
  const unavailable = [...topics.values()].find(({ last }) => isRetryable(last?.error));
  dispatchEvent(new CustomEvent(CONNECTION_ERROR, { detail: lastError ?? unavailable?.last.error.message ?? null }));
}

/** Sends all topics to the worker, which refetches them. A hidden tab keeps only its logs, which are not polled. */
export async function refresh() {
  port.postMessage({
    lock: await lock,
    csrfToken: csrfToken(),
    topics: [...topics]
      .map(([name, { target }]) => [name, target])
      .filter(([name, target]) => !document.hidden || isLog(name, target)),
  });
}

/** Calls `listener` with `{ data }` or `{ error }` whenever the response changes. Returns an unsubscribe function. */
export function subscribe(target, listener, name = target) {
  if (!topics.has(name)) {
    topics.set(name, { target, listeners: new Set() });
    refresh();
  }
  const { listeners, last } = topics.get(name);
  listeners.add(listener);
  if (last) listener(last);
  return () => {
    listeners.delete(listener);
    if (listeners.size) return;
    topics.delete(name);
    refresh();
  };
}

/** Like `subscribe`, for one log stream. Each reader has its own offset. */
export const subscribeToLog = (target, listener) => subscribe(target, listener, uniqueName());

document.addEventListener("visibilitychange", refresh);
addEventListener("pagehide", () => {
  document.removeEventListener("visibilitychange", refresh);
  port.postMessage({ csrfToken: csrfToken(), topics: [] });
});
addEventListener("pageshow", (event) => event.persisted && location.reload());
