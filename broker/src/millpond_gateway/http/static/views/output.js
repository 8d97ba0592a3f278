// What a job emits, as it is made. Texts run together, and each other value is a line of JSON.
import { Card, count, events, html, mayPass, Notice, plural, refresh, url, useEffect, useLayoutEffect, useMemo, useRef, useState } from "../frame/index.js";

const CHARACTERS_MAX = 100_000; // an output has up to 16 MiB, which would take the browser long to lay out
const RECONNECT_MS = 1000;

// The end of an output, without what restart marks have withdrawn.
class Transcript {
  cursor = undefined;
  restarts = 0;
  cutParts = new Set(); // those of which text was dropped to make room
  #pieces = []; // each has neighbouring items of one part and one kind

  add({ event, id, data }) {
    if (event === "message") this.#append(data);
    if (event === "restart") this.#withdraw(new Set(data.withdrawn));
    this.cursor = id ?? this.cursor;
  }

  #append({ value, part }) {
    const isText = typeof value === "string";
    const text = isText ? value : `${JSON.stringify(value)}\n`;
    const last = this.#pieces.at(-1);
    if (last?.part === part && last.isText === isText) last.text += text;
    else if (text) this.#pieces.push({ part, isText, text });
  }

  #withdraw(parts) {
    this.restarts += 1;
    this.#pieces = this.#pieces.filter((piece) => !parts.has(piece.part));
    for (const part of parts) this.cutParts.delete(part);
  }

  trim() {
    let room = CHARACTERS_MAX;
    for (const piece of this.#pieces.toReversed()) {
      if (piece.text.length > room) {
        piece.text = piece.text.slice(piece.text.length - room);
        this.cutParts.add(piece.part);
      }
      room -= piece.text.length;
    }
    this.#pieces = this.#pieces.filter((piece) => piece.text);
  }

  get text() {
    const needsBreak = (piece, before) => !piece.isText && before && !before.text.endsWith("\n");
    return this.#pieces.map((piece, at) => (needsBreak(piece, this.#pieces[at - 1]) ? "\n" : "") + piece.text).join("");
  }
}

// Reads into `held.transcript` until the job ends, and returns whether it has. `show` gets each change.
async function follow(path, held, signal, show) {
  while (!signal.aborted) {
    try {
      // After an event `failure` the stream ends, and the status of the next request says what to do.
      for await (const arrived of events(path, { query: { after: held.transcript.cursor }, signal })) {
        arrived.filter((each) => each.event !== "closed").forEach((each) => held.transcript.add(each));
        held.transcript.trim();
        show({});
        if (arrived.some((each) => each.event === "end")) return true;
      }
    } catch (error) {
      if (signal.aborted) break;
      const hasExpired = error.code === "INVALID_REQUEST" && held.transcript.cursor !== undefined;
      if (hasExpired) held.transcript = new Transcript();
      show(hasExpired ? {} : { error });
      if (!hasExpired && !mayPass(error)) break;
    }
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
  return false;
}

function useIsHidden() {
  const [isHidden, setHidden] = useState(document.hidden);
  useEffect(() => {
    const update = () => setHidden(document.hidden);
    document.addEventListener("visibilitychange", update);
    return () => document.removeEventListener("visibilitychange", update);
  }, []);
  return isHidden;
}

// It stays at its end while the text grows, unless the user has scrolled up.
function GrowingText({ text }) {
  const box = useRef();
  const isAtEnd = useRef(true);
  useLayoutEffect(() => {
    if (isAtEnd.current) box.current.scrollTop = box.current.scrollHeight;
  }, [text]);
  const onScroll = ({ target }) => {
    isAtEnd.current = target.scrollHeight - target.scrollTop - target.clientHeight < 8;
  };
  return html`<pre ref=${box} class="code output" tabindex="0" role="group" aria-label="Output" onScroll=${onScroll}>${text}</pre>`;
}

export function Output({ app, job }) {
  const path = url`/v1/apps/${app}/jobs/${job.id}/output`;
  const held = useMemo(() => ({ transcript: new Transcript() }), [path]);
  const [{ error }, show] = useState({});
  const isHidden = useIsHidden();
  useEffect(() => {
    if (isHidden) return undefined; // a browser has only six connections to the gateway for all its tabs
    const stop = new AbortController();
    follow(path, held, stop.signal, show).then((hasEnded) => {
      const isPageBehind = hasEnded && !job.finished_at && held.transcript.cursor !== undefined;
      if (isPageBehind) refresh();
    });
    return () => stop.abort();
  }, [held, isHidden, job.finished_at]); // a job that is retried emits again after its end
  const { cursor, text, restarts, cutParts } = held.transcript;
  const isUnreadable = error && !mayPass(error) && error.status !== 404; // the page reports the other errors
  if (cursor === undefined && !isUnreadable) return null;
  return html`<${Card} title="Output">
    ${error && html`<${Notice} tone="warn"><span><b>Refresh failed:</b> ${error.message}</span><//>`}
    ${restarts > 0 && html`<p class="quiet">${plural(restarts, "restart")}: earlier output from re-executed code was discarded.</p>`}
    ${cutParts.size > 0 && html`<p class="quiet">Showing only the last ${count(CHARACTERS_MAX)} characters. <code>millpond tasks show --follow</code> prints the full output.</p>`}
    ${text && html`<${GrowingText} text=${text} />`}
  <//>`;
}
