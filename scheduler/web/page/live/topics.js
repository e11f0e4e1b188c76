// What this tab follows, and the way to the worker.

import { SIGNED_OUT, csrfToken, mayPass } from "../api.js";

/** The event of the window whose `detail` says why the page is not live, or is null. */
export const TROUBLE = "berth:trouble";

const WORKER = "/page/live/worker.js";
const RESTART_MS = 1000;

/** By name: `{ target, listeners, last }`. */
const topics = new Map();
const uniqueName = () => crypto.getRandomValues(new Uint32Array(3)).join("-");
const isLog = (name, target) => name !== target;
const lock = holdLock();
const policy = self.trustedTypes?.createPolicy("worker", { createScriptURL: () => WORKER });
let port = startWorker();
let connectionTrouble = null;

/** Takes a lock for the life of this tab, and returns its name. Only secure origins have locks. */
function holdLock() {
  return new Promise((held) => {
    if (!navigator.locks) return held(null);
    navigator.locks.request(uniqueName(), ({ name }) => new Promise(() => held(name)));
  });
}

function startWorker() {
  const worker = new (self.SharedWorker ?? Worker)(policy?.createScriptURL("") ?? WORKER, { type: "module" });
  // Its file did not arrive.
  worker.onerror = () => setTimeout(restartWorker, RESTART_MS);
  return Object.assign(worker.port ?? worker, { onmessage: receive });
}

function restartWorker() {
  port.terminate?.();
  port = startWorker();
  refresh();
}

function receive({ data: line }) {
  if (line.error?.status === 401) return dispatchEvent(new Event(SIGNED_OUT));
  if ("trouble" in line) connectionTrouble = line.trouble;
  const topic = topics.get(line.topic);
  // A log shows its own trouble.
  if (topic && !isLog(line.topic, topic.target)) topic.last = line;
  topic?.listeners.forEach((listener) => listener(line));
  const unavailable = [...topics.values()].find(({ last }) => mayPass(last?.error));
  dispatchEvent(new CustomEvent(TROUBLE, { detail: connectionTrouble ?? unavailable?.last.error.message ?? null }));
}

/** Tells the worker all topics. It reads them again at once. A hidden tab keeps only its logs, which are not polled. */
export async function refresh() {
  port.postMessage({
    lock: await lock,
    csrfToken: csrfToken(),
    topics: [...topics]
      .map(([name, { target }]) => [name, target])
      .filter(([name, target]) => !document.hidden || isLog(name, target)),
  });
}

/** Calls `listener` with `{ data }` or `{ error }` whenever the answer changes. Returns the function that ends this. */
export function follow(target, listener, name = target) {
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

/** Like `follow`, for one stream of a log. Each reader has its own place in it. */
export const followLog = (target, listener) => follow(target, listener, uniqueName());

document.addEventListener("visibilitychange", refresh);
addEventListener("pagehide", () => {
  document.removeEventListener("visibilitychange", refresh);
  port.postMessage({ csrfToken: csrfToken(), topics: [] });
});
addEventListener("pageshow", (event) => event.persisted && location.reload());
