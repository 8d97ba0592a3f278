// Addresses. What a view shows follows from the part after "#", so reloading, sharing and Back all restore it.
import { queryText } from "./api.js";
import { store } from "./store.js";

const RESTORE_MS_MAX = 60_000; // how long a view may take to grow to its earlier scroll position

export const href = (parts, query) => `#/${parts.map(encodeURIComponent).join("/")}${queryText(query)}`;

function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part; // a lone "%" in an address that was typed
  }
}

function current() {
  const [, path, query] = /^#?([^?]*)\??(.*)$/s.exec(location.hash);
  const parts = path.split("/").filter(Boolean).map(decode);
  if (/^[^/]+$/.test(path)) parts.unshift("topics"); // "#orders" is short for that topic
  return { path, parts, query: Object.fromEntries(new URLSearchParams(query)) };
}

export const address = store(current());

// Each entry of the history holds its scroll position. The browser would restore it before the data is there.
history.scrollRestoration = "manual";
const rememberScroll = () => history.replaceState({ scrollY }, "");
addEventListener("scrollend", rememberScroll);

export function go(target, { replace = false } = {}) {
  const before = address.get().path;
  rememberScroll();
  history[replace || target === location.hash ? "replaceState" : "pushState"]({ scrollY }, "", target);
  address.set(current());
  if (address.get().path !== before) scrollTo(0, 0);
}

function restoreScroll() {
  const wanted = history.state?.scrollY ?? 0;
  const growth = new ResizeObserver(() => {
    scrollTo(0, wanted);
    if (scrollY >= wanted - 1) stop();
  });
  growth.observe(document.body);
  const stop = () => growth.disconnect();
  const signal = AbortSignal.timeout(RESTORE_MS_MAX);
  signal.onabort = stop;
  for (const name of ["wheel", "pointerdown", "keydown", "popstate"]) addEventListener(name, stop, { signal });
}

addEventListener("popstate", () => {
  address.set(current());
  if (history.state?.scrollY) restoreScroll();
  else scrollTo(0, 0);
});

addEventListener("click", (event) => {
  const link = event.target.closest?.('a[href^="#/"]');
  if (!link || event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  go(link.getAttribute("href"));
});

function setQuery(changes, options) {
  const { parts, query } = address.get();
  go(href(parts, { ...query, ...changes }), options);
}

export const useQuery = () => [address.use().query, setQuery];
export const useTab = (first) => address.use().query.tab ?? first;
