// The state of a view is its address, so that a link shows others the same.

import { path } from "./api.js";
import { useLayoutEffect, useState } from "./ui.js";

export const jobLink = (tenant, job) => path(["jobs", tenant, job]);
export const runLink = (id, query) => path(["runs", id], query);
export const traceLink = (q) => path(["lineage"], { q });
export const repairLink = (id) => path(["repairs", id]);

function current() {
  const parts = location.pathname.split("/").filter(Boolean);
  return { parts, query: Object.fromEntries(new URLSearchParams(location.search)) };
}

/** The present address with other values in its query. */
export function here(changes) {
  const { parts, query } = current();
  return path(parts, { ...query, ...changes });
}

export function go(target, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", target);
  dispatchEvent(new Event("popstate"));
}

/** Listens to an event of the window while the component is shown. */
export function useEvent(name, listener) {
  useLayoutEffect(() => {
    addEventListener(name, listener);
    return () => removeEventListener(name, listener);
  });
}

/** The parts and the query of the address. Links within the page change them without loading it again. */
export function useAddress() {
  const [address, setAddress] = useState(current);
  useEvent("popstate", () => setAddress(current()));
  useEvent("click", (event) => {
    const link = event.target.closest("a[href^='/']:not([target])");
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    go(link.getAttribute("href"));
  });
  return address;
}
