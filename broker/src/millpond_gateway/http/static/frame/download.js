// Saves all rows of a search as a file: CSV for spreadsheets, or JSON lines, which keep every value exactly.
import { steps } from "./api.js";
import { plural } from "./format.js";
import { html, useEffect, useRef, useState } from "./libraries.js";
import { toast } from "./toasts.js";
import { textOf } from "./values.js";

const ROWS_MAX = 10_000; // the file is put together in the browser's memory
const CHARACTERS_MAX = 100_000_000;
const STEP_ROWS = 1000;

// A spreadsheet runs a cell that begins like a formula. An apostrophe keeps it as text.
const FORMULA = /^(?![+-][\d.]+(e[+-]?\d+)?$)\s*[=+\-@＝＋－＠]/i;
// Where the list separator is a semicolon, it ignores our quotes, and begins a cell after each semicolon or line break.
// A sign before plain words, as in a list, can compute nothing.
const INNER_FORMULA = /([;\r\n])(?=(?:[^\S\r\n]|")*(?:[=＝]|[+\-@＋－＠](?![\p{L}\p{N} .,]*(?:[;\r\n]|$))))/gu;

// `value` is users' data, unless it is a Date or a number of our own.
function cellOf(value, isNumber) {
  if (value === null || value === undefined) return "";
  if (value instanceof Date) return value.toJSON() ?? "";
  if (isNumber) return String(value);
  const text = textOf(value);
  return `"${FORMULA.test(text) ? "'" : ""}${text.replace(INNER_FORMULA, "$1'").replaceAll('"', '""')}"`;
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

// Continues the search whose `first` page was shown. A new search would also find what has arrived since.
async function* responsesOf({ path, query, first }, signal) {
  yield* first?.answers ?? [];
  if (!first || first.next) yield* steps("GET", path, { query: { ...query, after: first?.next, limit: STEP_ROWS }, signal });
}

async function collect({ items, fields, ...search }, format, signal, progress) {
  const lines = [];
  let [characters, complete] = [0, true];
  for await (const step of responsesOf(search, signal)) {
    for (const row of step[items]) {
      if (lines.length === ROWS_MAX || characters > CHARACTERS_MAX) return { lines, flaw: `Only the first ${plural(lines.length, "row")} were downloaded. Narrow the search.` };
      lines.push(format.line(row, fields));
      characters += lines.at(-1).length;
    }
    progress(lines.length);
    complete &&= step.complete !== false;
  }
  return { lines, flaw: !complete && `Only ${plural(lines.length, "row")} were downloaded, because a partition is offline.` };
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
      const { lines, flaw } = await collect(search, format, signal, setFound);
      save(`${search.file}.${extension}`, [format.head(search.fields), ...lines]);
      toast(flaw || `Downloaded ${plural(lines.length, "row")}.`, flaw ? "bad" : undefined);
    } catch (error) {
      if (!signal.aborted) toast(`Download failed: ${error.message}`, "bad");
    }
    setFound(null);
  };
  if (found !== null) return html`<button type="button" class="small" onClick=${() => running.current.abort()}>Stop download (${plural(found, "row")})</button>`;
  return Object.entries(FORMATS).map(([extension, format]) => html`<button type="button" class="small" onClick=${run(extension, format)}>Download ${format.label}</button>`);
}
