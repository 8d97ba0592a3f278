// Server-sent events of the gateway. An EventSource cannot send the user's credential, so this uses fetch.
import { ApiError, ask, parseExactly, queryText, refusalOf } from "./api.js";

const SILENCE_MS_MAX = 45_000; // the gateway sends a comment every 15 seconds

// Returns { event, id, data }. It ignores comments and other fields.
function eventOf(block) {
  const fields = Object.fromEntries(block.split("\n").map((line) => /^([^:]*):? ?(.*)$/s.exec(line).slice(1)));
  return { event: fields.event ?? "message", id: fields.id, data: fields.data && parseExactly(fields.data) };
}

// Yields the events of one connection, in lists of those that arrive together. Each has one line of JSON.
// Throws ApiError, or the reason of `signal`.
export async function* events(path, { query, signal }) {
  const closing = new AbortController();
  let timer;
  const expectMore = () => {
    clearTimeout(timer);
    timer = setTimeout(() => closing.abort(), SILENCE_MS_MAX);
  };
  try {
    expectMore();
    const answer = await ask(path + queryText(query), { method: "GET", signal: AbortSignal.any([closing.signal, signal]) });
    if (!answer.ok) throw refusalOf(answer, await answer.text());
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let read = await reader.read(); !read.done; read = await reader.read()) {
      expectMore();
      const blocks = (rest + read.value).split("\n\n");
      rest = blocks.pop();
      yield blocks.map(eventOf).filter((each) => each.data);
    }
  } catch (error) {
    signal.throwIfAborted();
    if (error instanceof ApiError) throw error;
    throw new ApiError(0, { code: "NO_CONNECTION", message: "The gateway is not responding." });
  } finally {
    clearTimeout(timer);
    closing.abort();
  }
}
