// Data that keeps itself current. A refresh only changes what differs, so focus and scroll position stay.
import { api } from "./api.js";
import { html, useEffect, useMemo, useState } from "./libraries.js";
import { Notice, Spinner } from "./parts.js";
import { store } from "./store.js";

export const REFRESH_MS = 5000;
const LIVE_MS = 1000;
const PAUSE_MS = 250;
// A browser has six connections to the gateway. Calls that wait for a frozen broker must leave some for live data.
const SLOW_CALLS_MAX = 3;
let slowCalls = 0;
const rounds = store(0);

// Loads all data again at once.
export const refresh = () => rounds.set(rounds.get() + 1);

export const mayPass = (error) => error.status === 0 || error.status === 429 || error.status >= 500;

// Runs `load(signal, show)` now, after each `refresh`, and `every` so many milliseconds after it has ended.
// `every` may be a function of the data, and 0 means never. `show` displays a part of the first result.
// Live data is loaded every second, counted from the start of the previous load.
export function useLoad(load, dependencies, { every = REFRESH_MS, isLive = false, isUrgent = isLive } = {}) {
  const key = useMemo(() => ({}), dependencies);
  const [state, setState] = useState({});
  const [retries, setRetries] = useState(0);
  useEffect(() => {
    const stop = new AbortController();
    let timer;
    const update = (change) => stop.signal.aborted || setState((old) => change(old.key === key ? old : { key, loading: true }));
    const show = (data) => update((old) => (old.loading ? { key, data, loading: true } : old));
    const mustWait = () => document.hidden || (!isUrgent && slowCalls >= SLOW_CALLS_MAX);
    const later = (ms) => {
      if (ms && !stop.signal.aborted) timer = setTimeout(() => (mustWait() ? later(PAUSE_MS) : run()), ms);
    };
    async function run() {
      const began = performance.now();
      const again = (ms) => later(isLive ? Math.max(PAUSE_MS, began + LIVE_MS - performance.now()) : ms);
      if (!isUrgent) slowCalls += 1;
      try {
        const data = await load(stop.signal, show);
        update(() => ({ key, data }));
        again(typeof every === "function" ? every(data) : every);
      } catch (error) {
        update((old) => ({ key, error, data: mayPass(error) ? old.data : undefined }));
        if (mayPass(error)) again(REFRESH_MS);
      } finally {
        if (!isUrgent) slowCalls -= 1;
      }
    }
    run();
    return () => {
      stop.abort();
      clearTimeout(timer);
    };
  }, [key, retries, rounds.use()]);
  const { data, error, loading = false } = state.key === key ? state : { loading: true };
  return { data, error, loading, reload: () => setRetries((before) => before + 1) };
}

// A live call times out early, so that old data does not pass as live.
export const secondsOf = (options) => (options?.isLive ? 5 : undefined);

// With null as its path, it asks nothing.
export const useData = (path, query, options) =>
  useLoad(async (signal) => path && api("GET", path, { query, signal, seconds: secondsOf(options) }), [path, JSON.stringify(query)], options);

// Shows what `children` makes of the data, and why it is missing or old. The frame reports a lost connection.
export function Loaded({ of: { data, error, reload }, children }) {
  const hasData = data !== undefined;
  const lead = { 403: "Access denied", 404: "Not found" }[error?.status] ?? (hasData ? "Refresh failed" : "Failed to load");
  return html`
    ${error && !(hasData && error.status === 0) && html`
      <${Notice} tone=${hasData || error.status === 403 ? "warn" : "bad"}>
        <span><b>${lead}:</b> ${error.message}</span>
        <button type="button" class="small" onClick=${reload}>Try again</button>
      <//>`}
    ${hasData ? children(data) : !error && html`<${Spinner} />`}`;
}
