// The messages of a topic, of all partitions: searched by the gateway, or followed live.
import {
  api, Badge, count, Empty, Facts, Field, firstPages, href, html, Incomplete, Loaded, Notice, PAGE_ROWS, PagedList, Preview, refresh, Table, Time, url,
  useLoad, useMemo, useQuery, useState, Value, valueOf,
} from "../frame/index.js";

const LIVE_ROWS = 200;
const LIVE_PAUSE_MS = 300; // between two polls, so that a busy topic does not keep the browser busy
const LIVE_WAIT_SECONDS = 20;

const keyOf = ({ topic, partition, offset }) => `${topic}:${partition}:${offset}`;
const priorityOf = (message, topic) => message.topic !== topic && html`<${Badge}>${message.topic.slice(topic.length + 1)}<//>`;

const columnsOf = (topic) => [
  { label: "Time", cell: ({ timestamp }) => html`<${Time} at=${timestamp} exact />` },
  { label: "Partition", number: true, cell: (message) => html`${priorityOf(message, topic)} ${message.partition}` },
  { label: "Offset", number: true, cell: ({ offset }) => offset },
  { label: "Key", cell: ({ key }) => html`<div class="key"><${Preview} value=${key} /></div>` },
  { label: "Value", wide: true, cell: (message) => (valueOf(message) === null ? html`<${Badge}>tombstone<//>` : html`<${Preview} value=${valueOf(message)} />`) },
];

// The columns of a download. `of` finds the message in a row.
export const messageFields = (of) => [
  { name: "time", of: (row) => new Date(of(row).timestamp) },
  { name: "topic", of: (row) => of(row).topic },
  { name: "partition", number: true, of: (row) => of(row).partition },
  { name: "offset", number: true, of: (row) => of(row).offset },
  { name: "key", of: (row) => of(row).key },
  { name: "value", of: (row) => valueOf(of(row)) },
  { name: "headers", of: (row) => of(row).headers },
];

function detail(message) {
  const { topic, partition, offset, key, headers } = message;
  const pairs = Array.isArray(headers) ? headers : Object.entries(headers);
  const code = (value) => html`<code>${typeof value === "string" ? value : `Base64 ${value?.base64}`}</code>`;
  return html`
    <div class="stack">
      <h2 class="label">${"decoded" in message ? "Value, decoded with its schema" : "Value"}</h2>
      <${Value} value=${valueOf(message)} />
      ${key !== null && html`<h2 class="label">Key</h2><div>${code(key)}</div>`}
      ${pairs.length > 0 && html`<h2 class="label">Headers</h2><${Facts} items=${pairs.map(([name, value]) => [name, code(value)])} />`}
      <div><a href=${href(["topics", topic], { from: "offset", partition, offset })}>Browse from this message</a></div>
    </div>`;
}

// The address holds an instant, and the field a time in the browser's zone.
function localTime(iso) {
  const date = new Date(iso);
  return Number.isNaN(date.getTime()) ? "" : new Date(date - 60_000 * date.getTimezoneOffset()).toISOString().slice(0, 19);
}

function Search({ topic }) {
  const [query, setQuery] = useQuery();
  const current = { from: "newest", partition: "", offset: "", text: "", key: "", header: "", field: "", ...query, time: localTime(query.time) };
  const [edits, setEdits] = useState({});
  const fields = { ...current, ...(edits.of === JSON.stringify(query) && edits) }; // edits end with the address
  const field = (name) => ({ value: fields[name], onInput: (event) => setEdits({ ...fields, of: JSON.stringify(query), [name]: event.target.value }) });

  function apply(live) {
    const { from, partition, offset, time, text, key, header, field: jsonField } = fields;
    const start = live || from === "newest" ? {} : { from, offset: from === "offset" ? offset : null, time: from === "time" ? new Date(time).toISOString() : null };
    setEdits({});
    setQuery({ ...firstPages(), from: null, offset: null, time: null, ...start, partition, text, key, header, field: jsonField, live });
  }
  function onSubmit(event) {
    event.preventDefault();
    apply(query.live);
    refresh(); // the same search again finds newer messages
  }
  return html`
    <form class="fields search" role="search" onSubmit=${onSubmit}>
      <${Field} label="Contains" type="search" placeholder="any text" ...${field("text")} />
      <${Field} label="JSON field" type="search" placeholder="user.id=7" ...${field("field")} />
      <${Field} label="Key" type="search" placeholder="exact key" ...${field("key")} />
      <${Field} label="Header" type="search" placeholder="name=value" ...${field("header")} />
      <${Field} label="Partition" options=${[["", "All"], ...topic.partitions.map(({ partition }) => [String(partition), partition])]} ...${field("partition")} />
      ${!query.live && html`
        <${Field} label="From" options=${[["newest", "Newest"], ["oldest", "Oldest"], ["time", "Timestamp"], ["offset", "Offset"]]} ...${field("from")} />
        ${fields.from === "time" && html`<${Field} label="Time" type="datetime-local" step="1" required ...${field("time")} />`}
        ${fields.from === "offset" && html`<${Field} label="Offset" type="number" min="0" required ...${field("offset")} />`}`}
      <button>Search</button>
      <button type="button" aria-pressed=${Boolean(query.live)} onClick=${() => apply(query.live ? null : "on")}>Live</button>
    </form>`;
}

// Begins with the newest messages, and then waits at the gateway for further ones.
function Live({ path, filters, columns }) {
  const dependencies = [path, JSON.stringify(filters)];
  const seen = useMemo(() => ({ rows: [], tail: null, hasSkipped: false }), dependencies);
  async function poll(signal) {
    const query = seen.tail ? { after: seen.tail, wait: LIVE_WAIT_SECONDS, limit: LIVE_ROWS } : { limit: PAGE_ROWS };
    const { messages, tail, complete } = await api("GET", path, { query: { ...filters, ...query }, signal });
    seen.rows = seen.tail ? [...messages.reverse(), ...seen.rows].slice(0, LIVE_ROWS) : messages;
    const isBehind = messages.length >= LIVE_ROWS;
    seen.tail = isBehind ? null : tail; // begin again with the newest, instead of falling ever further behind
    seen.hasSkipped ||= isBehind;
    return { ...seen, complete };
  }
  return html`
    <${Loaded} of=${useLoad(poll, dependencies, { every: LIVE_PAUSE_MS })}>${({ rows, hasSkipped, complete }) => html`
      ${!complete && html`<${Incomplete} />`}
      ${hasSkipped && html`<${Notice}>Messages are arriving too fast to display, so some are skipped. Try a filter.<//>`}
      ${rows.length
        ? html`<${Table} label="messages" rows=${rows} columns=${columns} rowKey=${keyOf} detail=${detail} />`
        : html`<${Empty}>Waiting for messages…<//>`}
      <small>New messages appear at the top. Only the latest ${LIVE_ROWS} are shown.</small>`}
    <//>`;
}

export function Messages({ topic }) {
  const [{ from, offset, time, partition, text, key, header, field, live }] = useQuery();
  const path = url`/v1/topics/${topic.name}/messages`;
  const filters = { partition, text, key, header, field, partial: true };
  const isSearch = Boolean(text || key || header || field);
  const start = { oldest: { start: "oldest" }, offset: { offset }, time: { timestamp: time } }[from];
  const progress = ({ answer }) => isSearch && `${count(answer.scanned)} of ${count(answer.total)} searched`;
  return html`
    <section class="card">
      <${Search} topic=${topic} />
      ${live
        ? html`<${Live} path=${path} filters=${filters} columns=${columnsOf(topic.name)} />`
        : html`
          <${PagedList} name="messages" path=${path} query=${{ ...filters, ...start }} items="messages" filter=${null} every=${0} progress=${progress}
            download=${{ file: topic.name, fields: messageFields((row) => row) }}
            columns=${columnsOf(topic.name)} rowKey=${keyOf} detail=${detail} isFiltered=${isSearch || Boolean(partition || offset || time)} empty="No messages." />`}
    </section>`;
}
