// Saves all rows of a search as a file: CSV for spreadsheets, or JSON lines, which keep every value exactly.
import { steps } from "./api.js";
import { plural } from "./format.js";
import { html, useEffect, useRef, useState } from "./libraries.js";
import { toast } from "./toasts.js";
import { textOf } from "./values.js";

const ROWS_MAX = 10_000; // the file is put together in the browser's memory
const CHARACTERS_MAX = 100_000_000;
const STEP_ROWS = 1000;

// A spreadsheet runs what begins like a formula, also after a separator of another locale, and rewrites what
// looks like a number, an amount, a time or a truth value, such as 007 or Jan 5. An apostrophe keeps both as text.
const FORMULA = /(^|[;\t\r\n])(?=[\s"]{0,100}[=+\-@＝＋－＠])/g;
const WORDS = /\b(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*|(?<=\d)\s*([etz]|[ap]m)(?![a-z])/gi;
const NUMBER = /^(?=\D*\d)[\d\s.,:/%()\p{Sc}+-]+$|^\s*(true|false)\s*$/iu;
const isRewritten = (text) => NUMBER.test(text.replace(WORDS, ""));

// `value` is users' data, unless it is a Date or a number of our own.
function cellOf(value, isNumber) {
  if (value === null || value === undefined) return "";
  if (value instanceof Date) return value.toJSON() ?? "";
  if (isNumber) return String(value);
  const text = textOf(value).replace(FORMULA, "$1'");
  return `"${isRewritten(text) ? "'" : ""}${text.replaceAll('"', '""')}"`;
}

// Without the byte order mark, Excel does not read UTF-8.
const FORMATS = {
  csv: {
    label: "CSV",
    head: (fields) => `\uFEFF${fields.map(({ name }) => name).join(",")}\r\n`,
    line: (row, fields) => `${fields.map(({ of, number }) => cellOf(of(row), number)).join(",")}\r\n`,
  },
  jsonl: { label: "JSON", head: () => "", line: (row) => `${JSON.stringify(row)}\n` },
};

async function collect({ path, query, items, fields }, format, signal, progress) {
  const lines = [];
  let characters = 0;
  for await (const step of steps("GET", path, { query: { ...query, limit: STEP_ROWS }, signal })) {
    for (const row of step[items]) {
      if (lines.length === ROWS_MAX || characters > CHARACTERS_MAX) return { lines, isWhole: false };
      lines.push(format.line(row, fields));
      characters += lines.at(-1).length;
    }
    progress(lines.length);
  }
  return { lines, isWhole: true };
}

function save(name, parts) {
  const link = Object.assign(document.createElement("a"), { href: URL.createObjectURL(new Blob(parts)), download: name });
  link.click();
  URL.revokeObjectURL(link.href);
}

// `fields` holds {name, of(row), number} for the columns of the CSV. `items` names the rows in an answer.
export function Download(search) {
  const [found, setFound] = useState(null);
  const running = useRef();
  useEffect(() => () => running.current?.abort(), []);
  const run = (extension, format) => async () => {
    const { signal } = (running.current = new AbortController());
    setFound(0);
    try {
      const { lines, isWhole } = await collect(search, format, signal, setFound);
      save(`${search.file}.${extension}`, [format.head(search.fields), ...lines]);
      const rows = plural(lines.length, "row");
      toast(isWhole ? `Downloaded ${rows}.` : `Only the first ${rows} were downloaded. Narrow the search.`, isWhole ? undefined : "bad");
    } catch (error) {
      if (!signal.aborted) toast(`Download failed: ${error.message}`, "bad");
    }
    setFound(null);
  };
  if (found !== null) return html`<button type="button" class="small" onClick=${() => running.current.abort()}>Stop download (${plural(found, "row")})</button>`;
  return Object.entries(FORMATS).map(([extension, format]) => html`<button type="button" class="small" onClick=${run(extension, format)}>Download ${format.label}</button>`);
}
