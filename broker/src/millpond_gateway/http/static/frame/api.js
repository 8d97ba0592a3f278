// Calls of the gateway's public API, with the user's credential.

const AUTHORIZATION = "millpond-authorization"; // kept until the browser's tab is closed
const CALL_SECONDS_MAX = 60;
const USERS_DATA = new Set(["value", "decoded", "arguments", "result"]);

// `status` is 0 if the gateway did not answer.
export class ApiError extends Error {
  constructor(status, { code, message, ...facts }) {
    super(message);
    Object.assign(this, { status, code, facts });
  }
}

export const hasCredential = () => sessionStorage.getItem(AUTHORIZATION) !== null;
export const forgetCredential = () => sessionStorage.removeItem(AUTHORIZATION);

export const base64Of = (text) => btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

// The gateway takes a token as the password of any name.
export function keepCredential(name, secret) {
  sessionStorage.setItem(AUTHORIZATION, `Basic ${base64Of(name ? `${name}:${secret}` : `token:${secret.trim()}`)}`);
}

// Leaves out null, undefined and "", and repeats the name for each item of an array.
export function queryText(query = {}) {
  const pairs = Object.entries(query).flatMap(([name, value]) => [value].flat().map((each) => [name, each]));
  const text = String(new URLSearchParams(pairs.filter(([, value]) => (value ?? "") !== "")));
  return text && `?${text}`;
}

export const url = (texts, ...parts) => String.raw({ raw: texts }, ...parts.map(encodeURIComponent));

// Like fetch, but with the credential. The path is taken from the page's folder, since a proxy may add a prefix.
export function ask(path, options = {}) {
  const credential = hasCredential() && { Authorization: sessionStorage.getItem(AUTHORIZATION) };
  return fetch(`.${path}`, { ...options, headers: { ...options.headers, ...credential } });
}

export const isExactNumber = (value) => JSON.isRawJSON?.(value) ?? false;

// JavaScript puts keys such as "2024" first. So they get a prefix while they are parsed, and a proxy keeps their order.
const NUMERIC_KEYS = /([{,]\s*")((?:\\u0000)*\d+"\s*:)/g;
const unprefixed = (key) => key.replace(/^\0(?=\0*\d+$)/, "");

function revived(_, value, about) {
  if (typeof value === "number" && about && String(value) !== about.source) return JSON.rawJSON(about.source);
  if (value === null || typeof value !== "object" || !Object.keys(value).some((key) => key[0] === "\0")) return value;
  const entries = Object.entries(value).map(([key, each]) => [unprefixed(key), each]);
  return new Proxy(Object.fromEntries(entries), { ownKeys: () => [...new Set(entries.map(([key]) => key))] });
}

// Like JSON.parse, but keys keep their order, and a number that JavaScript would print differently keeps its digits.
export const parseExactly = (text) => JSON.parse(text.replace(NUMERIC_KEYS, "$1\\u0000$2"), revived);

// Views compute with the API's own numbers. Only those in users' data stay as they were written.
function withPlainNumbers(node) {
  if (isExactNumber(node)) return Number(node.rawJSON);
  if (node === null || typeof node !== "object") return node;
  for (const name of Object.keys(node)) if (!USERS_DATA.has(name)) node[name] = withPlainNumbers(node[name]);
  return node;
}

export function refusalOf(answer, text) {
  try {
    const found = JSON.parse(text);
    const error = found.error ?? found; // the schema registry has a format of its own
    if (error.message) return new ApiError(answer.status, error);
  } catch {
    // It is the page of a proxy.
  }
  return new ApiError(answer.status, { message: `The gateway returned status ${answer.status}.` });
}

// Returns the answer's JSON, or null if it has none. Throws ApiError, or the reason of `signal`.
export async function api(method, path, { query, body, headers, signal, seconds = CALL_SECONDS_MAX } = {}) {
  if (path.split("/").some((part) => part === "." || part === "..")) {
    // The browser would resolve it, however it is encoded, and the call would hit something else.
    throw new ApiError(400, { code: "INVALID_REQUEST", message: 'Browsers cannot request the name "." or "..". Use the command line.' });
  }
  let answer, text;
  try {
    answer = await ask(path + queryText(query), {
      method,
      body: JSON.stringify(body),
      headers: { ...headers, ...(body !== undefined && { "Content-Type": "application/json" }) },
      signal: AbortSignal.any([AbortSignal.timeout(1000 * seconds), ...(signal ? [signal] : [])]),
    });
    text = await answer.text();
  } catch {
    signal?.throwIfAborted();
    const doubt = method === "GET" ? "" : " The change may or may not have been applied.";
    throw new ApiError(0, { code: "NO_CONNECTION", message: `The gateway is not responding.${doubt}` });
  }
  if (!answer.ok) throw refusalOf(answer, text);
  return text ? withPlainNumbers(parseExactly(text)) : null;
}

// The answers of a route that does long work in steps. A change of `options.query` applies from the next step.
export async function* steps(method, path, options = {}) {
  let after = options.query?.after;
  do {
    const step = await api(method, path, { ...options, query: { ...options.query, after } });
    yield step;
    after = step.next;
  } while (after);
}

// The rows of a list. If the response lacks a broker's data, so may each row, and is marked for `atLeast`.
export const rowsOf = (response, items) => response[items].map((row) => (response.complete === false ? { ...row, complete: false } : row));

// All pages of a list.
export async function wholeList(path, items, query, signal) {
  const pages = [];
  for await (const page of steps("GET", path, { query: { ...query, limit: 1000 }, signal })) pages.push(page);
  return { rows: pages.flatMap((page) => rowsOf(page, items)), complete: pages.every((page) => page.complete !== false) };
}
