// REST client and session handling.

/** The localStorage key of the CSRF token that accompanies the session cookie. Shared by all tabs. */
export const CSRF_KEY = "berth.csrf";
/** Window event that fires when the session ends. */
export const SIGNED_OUT = "berth:signed-out";

const ATTEMPTS_MAX = 3;
const PAGE_SIZE_MAX = 1000;
const RETRY_MS = 200;

let clockOffset = 0;
/** The idempotency keys of the writes whose outcome is unknown, by request. */
const pendingWrites = new Map();

/** Returns the server's time, because the local clock may be wrong. */
export const now = () => Date.now() + clockOffset;

export const csrfToken = () => localStorage.getItem(CSRF_KEY) ?? "";

/** Builds a URL from path segments and the non-empty values of `query`. */
export function path(parts, query = {}) {
  const present = Object.entries(query).filter(([, value]) => value != null && value !== "" && value !== false);
  return `/${parts.map(encodeURIComponent).join("/")}${present.length ? `?${new URLSearchParams(present)}` : ""}`;
}

/**
 * @template {ApiPath} Parts
 * @param {Parts} parts
 * @param {object} [query]
 * @returns {Target<Reply<Parts>>}
 */
export const api = (parts, query) => path(["v1", ...parts], query);

/** Reuses the key when the user repeats a write after a lost response, so that it applies only once. */
function idempotencyKey(change) {
  const digits = Array.from(crypto.getRandomValues(new Uint8Array(32)), (byte) => (byte % 16).toString(16));
  if (!pendingWrites.has(change)) pendingWrites.set(change, digits.join(""));
  return pendingWrites.get(change);
}

/** Discards the pending writes, so that an identical write counts as a new request. */
export const discardPendingWrites = () => pendingWrites.clear();

/** Returns true if a retry may succeed. An error without a status means that there was no response. */
export const isRetryable = (error) => Boolean(error) && (error.status === undefined || error.status >= 429);

async function fetchWithRetry(target, options) {
  for (let attempt = 0; attempt < ATTEMPTS_MAX; attempt++) {
    const response = await fetch(target, options).catch(() => null);
    if (response) return response;
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
  throw new Error("the server is not responding");
}

/** Returns the response, or throws the API error. */
export async function send(method, target, body) {
  const headers = { "berth-csrf": csrfToken(), "content-type": "application/json" };
  const change = JSON.stringify([method, target, body]);
  if (method !== "GET") headers["idempotency-key"] = idempotencyKey(change);
  const response = await fetchWithRetry(target, { method, headers, body: JSON.stringify(body) });
  if (response.status < 500) pendingWrites.delete(change);
  // The Date header has a resolution of one second.
  const offset = Date.parse(response.headers.get("date")) - Date.now();
  clockOffset = Math.abs(offset) > 3000 ? offset : 0;
  if (response.ok) return response;
  if (response.status === 401) dispatchEvent(new Event(SIGNED_OUT));
  throw await errorOf(response);
}

async function errorOf(response) {
  const { error } = await response.json().catch(() => ({}));
  return Object.assign(new Error(`the server returned HTTP ${response.status}`), error);
}

export const request = async (method, target, body) => (await send(method, target, body)).json();

/** Returns the items on all pages of a list. */
export async function requestAll(parts, query) {
  const items = [];
  let page;
  do {
    page = await request("GET", api(parts, { ...query, page_size: PAGE_SIZE_MAX, page_token: page?.next_page_token }));
    items.push(...page.items);
  } while (page.next_page_token);
  return items;
}

/** Sends one POST request with a bearer token instead of the session. It is never repeated. */
export async function postWithToken(target, token, body) {
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  const response = await fetch(target, { method: "POST", headers, credentials: "omit", body: JSON.stringify(body) });
  if (!response.ok) throw await errorOf(response);
  return response.json();
}

export function saveFile(blob, name) {
  const href = URL.createObjectURL(blob);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  URL.revokeObjectURL(href);
}

/** Starts a session with `{ code }`, `{ token }` or `{ sso }`. */
export async function signIn(credentials) {
  localStorage.setItem(CSRF_KEY, (await request("POST", "/v1/session", credentials)).csrf_token);
}

export async function signOut() {
  try {
    await request("DELETE", "/v1/session");
  } finally {
    localStorage.removeItem(CSRF_KEY);
    location.reload();
  }
}
