// Users' data: JSON as a tree that folds, text, and other bytes. All of it becomes text nodes, never markup.
import { isExactNumber, parseExactly } from "./api.js";
import { bytes, count, plural } from "./format.js";
import { html, useMemo, useState } from "./libraries.js";
import { toast } from "./toasts.js";

const PREVIEW_CHARACTERS = 300;
const TEXT_CHARACTERS = 20_000; // more is shown on request, since a megabyte takes the browser long to lay out
const ENTRIES = 100;
const OPEN_DEPTH = 2;
const ESCAPES = /(?:\\u[0-9a-f]{4})+|\\./gi;

const isBranch = (value) => value !== null && typeof value === "object" && !isExactNumber(value);
const isBinary = (value) => isBranch(value) && typeof value.base64 === "string" && Object.keys(value).length === 1;
const sizeOf = ({ base64 }) => bytes(Math.floor((base64.replace(/=+$/, "").length * 3) / 4));

// The object or array that a text holds, if it is JSON. Most producers do not say so.
function branchIn(text) {
  try {
    return /^\s*[[{]/.test(text) ? parseExactly(text) : undefined;
  } catch {
    return undefined;
  }
}

// JSON as `Preview` and `Value` take it. As text, "7" differs from 7, null from no value, and {"base64": …} from bytes.
export const asJson = (value) => (isBranch(value) && !isBinary(value) ? value : JSON.stringify(value));

// The value of a message from the gateway. Null is a tombstone.
export function valueOf({ value, decoded, headers, is_json: isJson = true }) {
  if (decoded !== undefined) return asJson(decoded);
  const type = (Array.isArray(headers) ? Object.fromEntries(headers) : headers)["content-type"];
  return isJson && type === "application/json" ? asJson(value) : value;
}

// A value on one line. JSON that is stored as text gets its letters back, such as ü for \u00fc, and is otherwise unchanged.
export function textOf(value) {
  if (typeof value !== "string") return JSON.stringify(value);
  if (!value.includes("\\u")) return value;
  try {
    JSON.parse(value);
  } catch {
    return value;
  }
  return value.replace(ESCAPES, (escapes) => (escapes[1] === "u" ? JSON.stringify(JSON.parse(`"${escapes}"`)).slice(1, -1) : escapes));
}

export function Preview({ value }) {
  if (value === null || value === undefined) return html`<span class="quiet">none</span>`;
  if (value === "") return html`<span class="quiet">empty</span>`;
  if (isBinary(value)) return html`<span class="quiet">${sizeOf(value)} of binary data</span>`;
  const text = textOf(value);
  return html`<code class="preview">${text.slice(0, PREVIEW_CHARACTERS)}${text.length > PREVIEW_CHARACTERS && "…"}</code>`;
}

function LongText({ text }) {
  const [isWhole, setWhole] = useState(false);
  if (isWhole || text.length <= TEXT_CHARACTERS) return text;
  return html`${text.slice(0, TEXT_CHARACTERS)}… <button type="button" class="small" onClick=${() => setWhole(true)}>Show all ${plural(text.length, "character")}</button>`;
}

function Node({ name, value, depth }) {
  const [isOpen, setOpen] = useState(depth < OPEN_DEPTH);
  const [limit, setLimit] = useState(ENTRIES);
  const label = name !== undefined && html`<span class="json-name">${name}: </span>`;
  const entries = isBranch(value) ? Object.entries(value) : [];
  if (!entries.length) {
    return html`<div>${label}<span class=${typeof value === "string" ? "json-text" : "json-literal"}><${LongText} text=${JSON.stringify(value)} /></span></div>`;
  }
  const size = Array.isArray(value) ? `[${plural(entries.length, "item")}]` : `{${plural(entries.length, "field")}}`;
  return html`
    <details open=${isOpen} onToggle=${(event) => setOpen(event.target.open)}>
      <summary>${label}<span class="quiet">${size}</span></summary>
      ${isOpen && html`
        <div class="json-entries">
          ${entries.slice(0, limit).map(([key, each]) => html`<${Node} key=${key} name=${key} value=${each} depth=${depth + 1} />`)}
          ${entries.length > limit && html`
            <button type="button" class="small" onClick=${() => setLimit(limit + 5 * ENTRIES)}>Show more (${count(entries.length - limit)} left)</button>`}
        </div>`}
    </details>`;
}

// Browsers have a clipboard only for secure sites and localhost.
function Copy({ text }) {
  const copy = () => navigator.clipboard.writeText(text()).then(() => toast("Copied."), (error) => toast(error.message, "bad"));
  return navigator.clipboard && html`<button type="button" class="small" onClick=${copy}>Copy</button>`;
}

export const Code = ({ text, label = "Text" }) =>
  html`<pre class="code" tabindex="0" role="group" aria-label=${label}><${LongText} text=${text} /></pre>`;

export function Value({ value, label = "Value" }) {
  const [isRaw, setRaw] = useState(false);
  const branch = useMemo(() => (typeof value === "string" ? branchIn(value) : isBranch(value) && !isBinary(value) && value), [value]);
  if (value === null || value === undefined || value === "") return html`<${Preview} value=${value} />`;
  const text = () => (typeof value === "string" ? value : isBinary(value) ? value.base64 : JSON.stringify(value, null, 2));
  return html`
    <div class="value">
      ${branch && !isRaw
        ? html`<div class="code json" tabindex="0" role="group" aria-label=${label}><${Node} value=${branch} depth=${0} /></div>`
        : html`<${Code} text=${text()} label=${label} />`}
      <div class="actions">
        ${isBinary(value) && html`<span class="quiet">${sizeOf(value)}, as Base64</span>`}
        ${branch && html`<button type="button" class="small" onClick=${() => setRaw(!isRaw)}>${isRaw ? "Tree view" : "Text view"}</button>`}
        <${Copy} text=${text} />
      </div>
    </div>`;
}
