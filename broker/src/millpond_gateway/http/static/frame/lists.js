// Tables with a filter and pages. A list keeps its state in the address, under its `name`.
//
// A column is {label, note, cell(row), number, wide, sort(row)}. A `wide` one takes the remaining width and is clipped.
import { address, useQuery } from "./address.js";
import { api, rowsOf } from "./api.js";
import { Download } from "./download.js";
import { count } from "./format.js";
import { Icon } from "./icons.js";
import { Fragment, html, useEffect, useLayoutEffect, useMemo, useRef, useState } from "./libraries.js";
import { Loaded, REFRESH_MS, secondsOf, useLoad } from "./loading.js";
import { Empty, Notice, Spinner } from "./parts.js";

export const PAGE_ROWS = 50;
const STEPS_MAX = 20; // for one page; each takes the gateway about a second at most
const TYPING_MS = 250;

// The changes of the query that return all lists to their first pages.
export const firstPages = () =>
  Object.fromEntries(Object.keys(address.get().query).filter((key) => /\.(page|after|skipped)$/.test(key)).map((key) => [key, null]));

export const Incomplete = () => html`<${Notice} tone="warn">Data from a broker is missing, so this may be incomplete and counts may be too low.<//>`;

function Row({ row, columns, detail }) {
  const [isOpen, setOpen] = useState(false);
  const onClick = (event) => {
    if (!event.target.closest("a, button, input") && getSelection().isCollapsed) setOpen(!isOpen);
  };
  return html`
    <tr class=${detail && "unfolds"} onClick=${detail && onClick}>
      ${detail && html`
        <td class="unfold">
          <button type="button" class="plain" aria-label="Details" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}><${Icon} name="unfold" /></button>
        </td>`}
      ${columns.map((column) => html`<td class=${classOf(column)} data-label=${column.label}><div>${column.cell(row)}</div></td>`)}
    </tr>
    ${isOpen && html`<tr class="detail"><td colspan=${columns.length + 1}>${detail(row)}</td></tr>`}`;
}

const classOf = (column) => (column.number ? "number" : column.wide ? "wide" : null);

export function Table({ label, columns, rows, rowKey = (_, index) => index, detail, order, onSort }) {
  const shown = columns.filter(Boolean);
  const focused = document.activeElement; // a row that moves to another place loses the focus
  useLayoutEffect(() => {
    if (document.activeElement === document.body && focused?.closest("tr")) focused.focus({ preventScroll: true });
  });
  const head = (column) => {
    if (!column.label) return html`<th><span class="unseen">Actions</span></th>`;
    const direction = order?.column === column ? (order.isReversed ? "descending" : "ascending") : null;
    return html`
      <th class=${classOf(column)} aria-sort=${direction}>
        ${onSort && column.sort ? html`<button type="button" class="plain" onClick=${() => onSort(column)}>${column.label}</button>` : column.label} ${column.note}
      </th>`;
  };
  return html`
    <div class="table">
      <table aria-label=${label}>
        <thead><tr>${detail && html`<th><span class="unseen">Details</span></th>`}${shown.map(head)}</tr></thead>
        <tbody>${rows.map((row, index) => html`<${Row} key=${rowKey(row, index)} row=${row} columns=${shown} detail=${detail} />`)}</tbody>
      </table>
    </div>`;
}

// A field for the query's parameter `name`, which follows once the user pauses.
export function Filter({ name, label, placeholder = label, type = "search" }) {
  const [query, setQuery] = useQuery();
  const [typed, setTyped] = useState(null);
  useEffect(() => {
    if (typed === null) return;
    const timer = setTimeout(() => {
      setQuery({ ...firstPages(), [name]: typed }, { replace: true });
      setTyped((now) => (now === typed ? null : now));
    }, TYPING_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  return html`
    <div class="filter">
      <${Icon} name="search" />
      <input type=${type} aria-label=${label} placeholder=${placeholder} spellcheck=${false}
        value=${typed ?? query[name] ?? ""} onInput=${(event) => setTyped(event.target.value)} />
    </div>`;
}

// A select for the query's parameter `name`. The first of the `options` is the default.
export function Choice({ name, label, options }) {
  const [query, setQuery] = useQuery();
  return html`
    <select aria-label=${label} value=${query[name] ?? options[0][0]} onChange=${(event) => setQuery({ ...firstPages(), [name]: event.target.value })}>
      ${options.map(([value, text]) => html`<option key=${value} value=${value}>${text}</option>`)}
    </select>`;
}

// `previous` and `next` are functions, or false at the ends. Their buttons stay, so that they keep the focus.
function Pager({ skipped, shown, total, note, tools, previous, next, previousLabel = "Previous", nextLabel = "Next" }) {
  const pager = useRef();
  const range = shown > 0 && `${count(skipped + 1)}–${count(skipped + shown)}${(total ?? null) === null ? "" : ` of ${count(total)}`}`;
  const turn = (move) => () => {
    if (!move) return;
    move();
    const list = pager.current.closest(".list");
    if (list?.getBoundingClientRect().top < 0) list.scrollIntoView();
  };
  return html`
    <div class="pager" ref=${pager}>
      <span>${[range, note].filter(Boolean).join(" · ")}</span>
      ${tools}
      ${(previous || next) && html`
        <button type="button" class="small" aria-disabled=${!previous} onClick=${turn(previous)}>${previousLabel}</button>
        <button type="button" class="small" aria-disabled=${!next} onClick=${turn(next)}>${nextLabel}</button>`}
    </div>`;
}

const compare = (a, b) => (typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : (a ?? -1) - (b ?? -1));

// A list whose rows are all at hand. `text(row)` is what the filter searches.
export function List({ name, rows, columns, text, empty, tools, ...table }) {
  const [query, setQuery] = useQuery();
  const wanted = (query[`${name}.q`] ?? "").toLowerCase();
  const [, minus, sorted] = /^(-?)(.*)$/s.exec(query[`${name}.sort`] ?? "");
  const order = { column: columns.find((each) => each?.sort && each.label === sorted), isReversed: minus === "-" };
  const found = rows.filter((row) => !wanted || !text || text(row).toLowerCase().includes(wanted));
  if (order.column) found.sort((a, b) => (order.isReversed ? -1 : 1) * compare(order.column.sort(a), order.column.sort(b)));
  const pages = Math.ceil(found.length / PAGE_ROWS);
  const page = Math.max(1, Math.min(parseInt(query[`${name}.page`]) || 1, pages));
  const skipped = (page - 1) * PAGE_ROWS;
  const shown = found.slice(skipped, skipped + PAGE_ROWS);
  const turnTo = (number) => () => setQuery({ [`${name}.page`]: number });
  const onSort = (column) => {
    const isReversed = column === order.column ? !order.isReversed : column.number;
    setQuery({ [`${name}.sort`]: `${isReversed ? "-" : ""}${column.label}`, [`${name}.page`]: null });
  };
  return html`
    <div class="list">
      <div class="tools">${text && rows.length > 0 && html`<${Filter} name="${name}.q" label="Filter ${name}" />`}${tools}</div>
      ${shown.length
        ? html`<${Table} label=${name} columns=${columns} rows=${shown} order=${order} onSort=${onSort} ...${table} />`
        : html`<${Empty}>${rows.length ? "Nothing matches the filter." : empty}<//>`}
      <${Pager} skipped=${skipped} shown=${shown.length} total=${found.length}
        previous=${page > 1 && turnTo(page - 1)} next=${page < pages && turnTo(page + 1)} />
    </div>`;
}

// Asks for steps until a page is full, the list ends, the bound is reached or `isStopped()`.
async function loadPage({ path, query, items, signal, seconds, show, isStopped }) {
  let page = { rows: [], answers: [], scanned: 0, next: query.after };
  do {
    const answer = await api("GET", path, { query: { ...query, after: page.next, limit: PAGE_ROWS - page.rows.length }, signal, seconds });
    const scanned = page.scanned + (answer.scanned ?? 0);
    page = { rows: [...page.rows, ...rowsOf(answer, items)], answers: [...page.answers, answer], scanned, next: answer.next, answer };
    show(page);
  } while (page.next && page.rows.length < PAGE_ROWS && page.answers.length < STEPS_MAX && !isStopped());
  return page;
}

// A list that the gateway filters and pages. `items` names the rows in its answer, and `filter` the parameter for
// the filter's text. `progress(page)` says how far a search has come. `download` is {file, fields}.
// `columns` may be a function of the response, and `notice(response, error)` goes above the table.
// `empty` says that there are no rows at all, so it is not shown if `query` narrows the list: then set `isFiltered`.
export function PagedList({
  name, path, query: fixed, items, filter = "search", isFiltered, total, empty, tools, every, isLive, progress, download, columns, notice, ...table
}) {
  const [query, setQuery] = useQuery();
  const [wanted, after] = [filter && query[`${name}.q`], query[`${name}.after`]];
  const skipped = parseInt(query[`${name}.skipped`]) || 0;
  const asked = { ...fixed, ...(wanted && { [filter]: wanted }), after };
  const isStopped = useRef(false);
  const earlier = useRef(new Map()); // for each cursor, the page before it: cursors only lead forward
  const result = useLoad(
    (signal, show) => {
      isStopped.current = false;
      return loadPage({ path, query: asked, items, signal, seconds: secondsOf({ isLive }), show, isStopped: () => isStopped.current });
    },
    [path, JSON.stringify(asked)],
    { isLive, every: (page) => (page.answers.length > 1 || isStopped.current ? 0 : every ?? REFRESH_MS) }, // a long search is not repeated unasked
  );
  const { data: page, loading } = result;
  const search = useMemo(() => ({ path, query: asked, items }), [path, JSON.stringify({ ...asked, after: null })]);
  if (!after) search.first = page;
  const turnTo = (to = {}) => setQuery({ [`${name}.after`]: to.after, [`${name}.skipped`]: to.skipped || null });
  const next = () => {
    earlier.current.set(page.next, { after, skipped });
    turnTo({ after: page.next, skipped: skipped + page.rows.length });
  };
  const isShort = Boolean(page?.next) && page.rows.length < PAGE_ROWS;
  const searched = page && (progress ? progress(page) : isShort && page.scanned > 0 && `${count(page.scanned)} searched`);
  const given = typeof total === "function" ? page && total(page.answer) : wanted ? null : total;
  const isIncomplete = page?.answer.complete === false;
  const nothing = isShort || isIncomplete ? "No results yet." : after ? "No more results." : wanted || isFiltered ? "Nothing matches the filter." : empty;
  return html`
    <div class="list">
      <div class="tools">${filter && html`<${Filter} name="${name}.q" label="Filter ${name}" />`}${tools}</div>
      <${Loaded} of=${result}>${({ rows }) => html`
        <${Fragment}>
          ${notice?.(page.answer, result.error)}
          ${isIncomplete && html`<${Incomplete} />`}
          ${loading && isShort && html`
            <div class="searching">
              <${Spinner}>Searching… ${searched}<//>
              <button type="button" class="small" onClick=${() => (isStopped.current = true)}>Stop</button>
            </div>`}
          ${rows.length ? html`<${Table} label=${name} rows=${rows} columns=${typeof columns === "function" ? columns(page.answer) : columns} ...${table} />` : !loading && html`<${Empty}>${nothing}<//>`}
        <//>`}
      <//>
      <${Pager} skipped=${skipped} shown=${page?.rows.length} note=${!loading && searched}
        tools=${download && html`<${Download} ...${download} ...${search} />`}
        total=${given ?? (page?.answer.scanned === undefined ? page?.answer.total : null)}
        previous=${Boolean(after) && (() => turnTo(earlier.current.get(after)))} previousLabel=${after && !earlier.current.has(after) ? "First" : undefined}
        next=${Boolean(page?.next) && !loading && next} nextLabel=${isShort && !loading ? "Continue search" : undefined} />
    </div>`;
}
