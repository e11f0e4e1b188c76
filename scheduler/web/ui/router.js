// Client-side routing. All view state lives in the URL, so links can be shared.

import { path } from "./api.js";
import { useLayoutEffect, useState } from "./ui.js";

export const jobLink = (tenant, job) => path(["jobs", tenant, job]);
export const serviceLink = (tenant, name) => path(["services", tenant, name]);
export const runLink = (id, query) => path(["runs", id], query);
export const traceLink = (q) => path(["lineage"], { q });
export const batchLink = (id) => path(["batches", id]);

function currentRoute() {
  const parts = location.pathname.split("/").filter(Boolean);
  return { parts, query: Object.fromEntries(new URLSearchParams(location.search)) };
}

/** Returns the current URL with `changes` applied to its query. */
export function withQuery(changes) {
  const { parts, query } = currentRoute();
  return path(parts, { ...query, ...changes });
}

/** Returns the current URL with another task selected. */
export const taskLink = (task, index, changes = {}) =>
  withQuery({ task, index, attempt: "", at: "", path: "", file: "", line: "", ...changes });

export function navigate(target, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", target);
  dispatchEvent(new Event("popstate"));
}

/** Listens for a window event while the component is mounted. */
export function useEvent(name, listener) {
  useLayoutEffect(() => {
    addEventListener(name, listener);
    return () => removeEventListener(name, listener);
  });
}

/** Returns the path segments and query of the URL. Internal links update them without a page load. */
export function useLocation() {
  const [route, setRoute] = useState(currentRoute);
  useEvent("popstate", () => setRoute(currentRoute()));
  useEvent("click", (event) => {
    const link = event.target.closest("a[href^='/']:not([target])");
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    navigate(link.getAttribute("href"));
  });
  return route;
}
