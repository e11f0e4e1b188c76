// Single sign-on. This tab remembers the sign-in while the browser is at the identity provider.

import { request } from "./api.js";

const KEY = "berth.sso";
const REDIRECT_PATH = "/sso";

/** Sends the browser to the identity provider. An empty `tenant` lets the server choose. */
export async function beginSso(tenant) {
  const { url, state, verifier } = await request("POST", "/v1/session/sso");
  const page = location.pathname + location.search;
  sessionStorage.setItem(KEY, JSON.stringify({ state, verifier, tenant, page }));
  location.assign(url);
}

/**
 * Handles the provider's redirect, and restores the URL at which the sign-in began. Returns the credentials for
 * `signIn`, or null on any other page.
 */
export function takeSsoRedirect() {
  if (location.pathname !== REDIRECT_PATH) return null;
  const query = new URLSearchParams(location.search);
  const { state, verifier, tenant, page = "/" } = JSON.parse(sessionStorage.getItem(KEY)) ?? {};
  sessionStorage.removeItem(KEY);
  history.replaceState(null, "", location.origin + page);
  // Without this check, a link could sign the user in to someone else's account.
  if (state !== query.get("state")) throw new Error("This sign-in was not started in this tab. Try again.");
  if (!query.has("code")) {
    throw new Error(`The identity provider refused the sign-in: ${query.get("error_description") ?? query.get("error")}`);
  }
  return { sso: { code: query.get("code"), verifier, tenant } };
}
