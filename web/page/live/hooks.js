// Data for components.

import { api, now, request } from "../api.js";
import { useEffect, useLayoutEffect, useState } from "../ui.js";
import { follow } from "./topics.js";

export const PAGE_SIZE = 200;

/** `{ data, error }` of a path, kept up to date. Old data stays while the cluster does not answer. No path, no data. */
export function useLive(target) {
  const [state, setState] = useState({});
  useLayoutEffect(() => {
    if (!target) return;
    return follow(target, ({ data, error }) =>
      setState((old) => ({ target, error, data: error?.status >= 429 && old.target === target ? old.data : data })),
    );
  }, [target]);
  return state.target === target ? state : {};
}

/** Like `useLive`, for large answers that seldom change: it reads again only when `version` changes. */
export function useOnce(target, version) {
  const [state, setState] = useState({});
  useEffect(() => {
    if (!target) return;
    let wanted = true;
    request("GET", target).then(
      (data) => wanted && setState({ target, data }),
      (error) => wanted && setState({ target, error }),
    );
    return () => (wanted = false);
  }, [target, version]);
  return state.target === target ? state : {};
}

/**
 * The pages of a list that were read so far. Those with the rows from `first` to `last` are kept up to date, each from the
 * cursor of the page before it. The others stay as they were last seen.
 */
export function usePages(parts, query, first, last) {
  const [{ pages, error }, setState] = useState({ pages: [] });
  const wanted = [];
  for (let at = Math.floor(first / PAGE_SIZE); at <= Math.min(last / PAGE_SIZE, pages.length); at++) {
    const page_token = pages[at - 1]?.next_page_token;
    if (at === 0 || page_token) wanted.push([at, api(parts, { ...query, page_size: PAGE_SIZE, page_token })]);
  }
  const take = (at, { data, error }) =>
    setState(({ pages }) => {
      if (!data || at > pages.length) return { pages, error };
      return { pages: [...pages.slice(0, at), data, ...(data.next_page_token ? pages.slice(at + 1) : [])] };
    });
  useLayoutEffect(() => {
    const ends = wanted.map(([at, target]) => follow(target, (line) => take(at, line)));
    return () => ends.forEach((end) => end());
  }, [wanted.join()]);
  return { pages, error };
}

/** Like `useLive`, with all items of a list that is not long, such as the nodes. */
export function useAll(parts, query) {
  const { pages, error } = usePages(parts, query, 0, Infinity);
  return { data: pages.length ? pages.flatMap((page) => page.items) : undefined, error };
}

/** The present time. The component is drawn again every second while `ticking`. */
export function useNow(ticking = true) {
  const [, setTime] = useState();
  useEffect(() => {
    if (!ticking) return;
    const timer = setInterval(() => setTime(now()), 1000);
    return () => clearInterval(timer);
  }, [ticking]);
  return now();
}
