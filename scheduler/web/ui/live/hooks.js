// Data-fetching hooks.

import { api, isRetryable, now, request } from "../api.js";
import { useEffect, useLayoutEffect, useMemo, useState } from "../ui.js";
import { subscribe } from "./topics.js";

const PAGE_SIZE = 200;
const RETRY_MS = 3000;

/** Returns the state update for a response. Keeps the old data while the cluster is unavailable. */
function applyResponse(target, { data = undefined, error = undefined }) {
  return (old) => ({ target, error, data: isRetryable(error) && old.target === target ? old.data : data });
}

/**
 * Returns live `{ data, error }` for a path. Returns neither if `target` is falsy.
 * @template [Data=any]
 * @param {Target<Data>} target
 * @returns {Loading<Data>}
 */
export function useLive(target) {
  const [state, setState] = useState(/** @type {Loading<Data> & { target?: string }} */ ({}));
  useLayoutEffect(() => {
    if (!target) return;
    return subscribe(target, (response) => setState(applyResponse(target, response)));
  }, [target]);
  return state.target === target ? state : {};
}

/**
 * Like `useLive`, for large, rarely changing responses. Refetches when `version` changes or after an error. `load`
 * replaces the GET request.
 * @template [Data=any]
 * @param {Target<Data>} target
 * @param {unknown} [version]
 * @param {() => Promise<Data>} [load]
 * @returns {Loading<Data>}
 */
export function useFetch(target, version, load = () => request("GET", target)) {
  const [state, setState] = useState(/** @type {Loading<Data> & { target?: string }} */ ({}));
  useEffect(() => {
    if (!target) return;
    let active = true;
    const read = async () => {
      /** @type {Loading<Data>} */
      const response = await load().then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      if (active) setState(applyResponse(target, response));
      if (isRetryable(response.error)) setTimeout(() => active && read(), RETRY_MS);
    };
    read();
    return () => (active = false);
  }, [target, version]);
  return state.target === target ? state : {};
}

/**
 * Returns the items of a list loaded so far. Pages that contain rows `first` to `last` are kept live, each using the
 * cursor of the preceding page. The others keep their last contents. Loads nothing if `query` is false.
 */
export function usePages(parts, query, first, last) {
  const list = query !== false && api(parts, query);
  const [state, setState] = useState({});
  const current = (state) => (state.list === list ? state : { pages: [] });
  const { pages, error } = current(state);
  const visible = [];
  // The server can return short pages, so count the rows.
  for (let index = 0, start = 0; list && index <= pages.length && start <= last; index++) {
    const page_token = pages[index - 1]?.next_page_token;
    start += pages[index]?.items.length ?? Infinity;
    if (start < first || (index > 0 && !page_token)) continue;
    visible.push([index, api(parts, { ...query, page_size: PAGE_SIZE, page_token })]);
  }
  const store = (index, { data, error }) =>
    setState((state) => {
      const { pages } = current(state);
      if (!data || index > pages.length) return { list, pages, error };
      return { list, pages: [...pages.slice(0, index), data, ...(data.next_page_token ? pages.slice(index + 1) : [])] };
    });
  useLayoutEffect(() => {
    const subscriptions = visible.map(([index, target]) => subscribe(target, (line) => store(index, line)));
    return () => subscriptions.forEach((unsubscribe) => unsubscribe());
  }, [visible.join()]);
  const items = useMemo(() => (pages.length ? pages.flatMap((page) => page.items) : undefined), [pages]);
  return { items, hasMore: Boolean(pages.at(-1)?.next_page_token), error };
}

/** Like `useLive`, but loads all pages of a short list, such as the nodes. */
export function useAll(parts, query) {
  const { items, error } = usePages(parts, query, 0, Infinity);
  return { data: items, error };
}

/** Returns the current time. Rerenders the component every second while `ticking`. */
export function useNow(ticking = true) {
  const [, setTime] = useState(0);
  useEffect(() => {
    if (!ticking) return;
    const timer = setInterval(() => setTime(now()), 1000);
    return () => clearInterval(timer);
  }, [ticking]);
  return now();
}
