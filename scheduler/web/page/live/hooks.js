// Data for components.

import { api, mayPass, now, request } from "../api.js";
import { useEffect, useLayoutEffect, useState } from "../ui.js";
import { follow } from "./topics.js";

export const PAGE_SIZE = 200;
const RETRY_MS = 3000;

/** The change of a state by an answer. Old data stays while the cluster does not answer. */
function updated(target, { data, error }) {
  return (old) => ({ target, error, data: mayPass(error) && old.target === target ? old.data : data });
}

/** `{ data, error }` of a path, kept up to date. No path, no data. */
export function useLive(target) {
  const [state, setState] = useState({});
  useLayoutEffect(() => {
    if (!target) return;
    return follow(target, (answer) => setState(updated(target, answer)));
  }, [target]);
  return state.target === target ? state : {};
}

/** Like `useLive`, for large answers that seldom change: it reads again when `version` changes, or after trouble. */
export function useOnce(target, version) {
  const [state, setState] = useState({});
  useEffect(() => {
    if (!target) return;
    let wanted = true;
    const read = async () => {
      const answer = await request("GET", target).then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      if (wanted) setState(updated(target, answer));
      if (mayPass(answer.error)) setTimeout(() => wanted && read(), RETRY_MS);
    };
    read();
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
