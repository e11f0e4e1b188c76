// Requests, and the session that they show.

/** Where all tabs find the secret that goes with the cookie. */
export const CSRF_KEY = "berth.csrf";
/** The event of the window after which nothing can be read without signing in. */
export const SIGNED_OUT = "berth:signed-out";

const TRIES_MAX = 3;
const RETRY_MS = 200;

let clockOffset = 0;
/** The last change and its key, while it is not known whether it was applied. */
let unanswered = null;

/** The time of the server. The clock of this machine may be wrong. */
export const now = () => Date.now() + clockOffset;

export const csrfToken = () => localStorage.getItem(CSRF_KEY) ?? "";

/** A path of these parts, with those values of `query` that are not empty. */
export function path(parts, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value != null && value !== "" && value !== false);
  return `/${parts.map(encodeURIComponent).join("/")}${given.length ? `?${new URLSearchParams(given)}` : ""}`;
}

export const api = (parts, query) => path(["v1", ...parts], query);

/** A person who sends the same change again after a lost answer must not start a second run. */
function keyOf(change) {
  const digits = Array.from(crypto.getRandomValues(new Uint8Array(32)), (byte) => (byte % 16).toString(16));
  if (unanswered?.change !== change) unanswered = { change, key: digits.join("") };
  return unanswered.key;
}

/** The person has given up the last change. If the same one comes again, it is meant anew. */
export const forgetUnanswered = () => void (unanswered = null);

/** Whether a request may work later. An error without a status means that no answer came. */
export const mayPass = (error) => Boolean(error) && (error.status === undefined || error.status >= 429);

async function fetchPatiently(target, options) {
  for (let tries = 0; tries < TRIES_MAX; tries++) {
    const response = await fetch(target, options).catch(() => null);
    if (response) return response;
    await new Promise((done) => setTimeout(done, RETRY_MS));
  }
  throw new Error("the server does not answer");
}

/** Returns the response, or throws the error of the API. */
export async function send(method, target, body) {
  const headers = { "berth-csrf": csrfToken(), "content-type": "application/json" };
  if (method !== "GET") headers["idempotency-key"] = keyOf(JSON.stringify([target, body]));
  const response = await fetchPatiently(target, { method, headers, body: JSON.stringify(body) });
  if (method !== "GET" && response.status < 500) unanswered = null;
  // The header has whole seconds.
  const offset = Date.parse(response.headers.get("date")) - Date.now();
  clockOffset = Math.abs(offset) > 3000 ? offset : 0;
  if (response.ok) return response;
  if (response.status === 401) dispatchEvent(new Event(SIGNED_OUT));
  const { error } = await response.json().catch(() => ({}));
  throw Object.assign(new Error(`the server answers ${response.status}`), error);
}

export const request = async (method, target, body) => (await send(method, target, body)).json();

/** Begins a session with `{ code }` or `{ token }`. */
export async function signIn(shown) {
  localStorage.setItem(CSRF_KEY, (await request("POST", "/v1/session", shown)).csrf_token);
}

export async function signOut() {
  try {
    await request("DELETE", "/v1/session");
  } finally {
    localStorage.removeItem(CSRF_KEY);
    location.reload();
  }
}
