// The blocked and the paused keys of a work queue, and the links to a key's page.
import { Card, count, go, href, html, Icon, PagedList, Preview, Table, Time, url } from "../frame/index.js";
import { Pause } from "./queues.js";
import { RetryNow } from "./reruns.js";

const CAUSES = {
  retry: "its retry",
  delay: "a delay that its worker asked for",
  limit: "a rate or concurrency limit",
  operator: "an operator",
  resume: "the key to be resumed",
  key: "an earlier message of its key",
};

// What a message waits for, in words.
export const causeOf = ({ waits_for }) => CAUSES[waits_for] ?? null;

// The parameters that select a key, or null for a missing or empty key: a request would drop it, and select all keys.
export const selectionOf = (key) => (!key ? null : typeof key === "string" ? { key } : { key_base64: key.base64 });

const keyHref = (topic, group, key) => href(["queues", topic, group, ...(typeof key === "string" ? ["key", key] : ["binary-key", key.base64])]);

export function KeyLink({ topic, group, value }) {
  const preview = html`<${Preview} value=${value} />`;
  return value ? html`<a class="short" href=${keyHref(topic, group, value)}>${preview}</a>` : preview;
}

// Opens the page of any key, also of one that has no messages yet.
export function OpenKey({ topic, group }) {
  const onSubmit = (event) => {
    event.preventDefault();
    go(keyHref(topic, group, new FormData(event.target).get("key")));
  };
  return html`<form class="filter" onSubmit=${onSubmit}>
    <${Icon} name="search" />
    <input type="text" name="key" required aria-label="Open a key" placeholder="Open a key (Enter)" spellcheck=${false} />
  </form>`;
}

const blockedColumns = (queue) => [
  { label: "Key", cell: (row) => html`<${KeyLink} topic=${queue.topic} group=${queue.group} value=${row.key} />` },
  { label: "Waits for", cell: causeOf },
  { label: "Written", cell: (row) => html`<${Time} at=${row.timestamp} />` },
  { label: "Reason", wide: true, cell: (row) => row.reason && html`<${Preview} value=${row.reason} />` },
  { label: "Attempts", number: true, cell: (row) => count(row.attempts) },
  { label: "Next attempt", cell: (row) => row.due && html`<${Time} at=${row.due} />` },
  { label: "", cell: (row) => html`<${RetryNow} queue=${queue} id=${row.id} small />` },
];

export function LongestBlocked({ queue }) {
  const all = html`<a href=${href(["queues", queue.topic, queue.group], { tab: "blocked" })}>Show all ${count(queue.blocked_keys)}</a>`;
  return html`<${Card} title="Keys blocked longest" actions=${queue.blocked_keys > queue.blocked.length && all}>
    <${Table} label="Keys blocked longest" columns=${blockedColumns(queue)} rows=${queue.blocked} rowKey=${(row) => row.id} />
  <//>`;
}

export function BlockedKeys({ queue }) {
  const { topic, group } = queue;
  return html`<${PagedList} name="blocked keys" path=${url`/v1/queues/${topic}/blocked-keys`} query=${{ group }} items="keys" filter=${null}
    total=${queue.blocked_keys} columns=${blockedColumns(queue)} rowKey=${(row) => row.id}
    tools=${html`<${OpenKey} topic=${topic} group=${group} />`} empty="No key is blocked." />`;
}

export function PausedKeys({ queue: { topic, group, paused_keys } }) {
  const columns = [
    { label: "Key", wide: true, cell: (key) => html`<${KeyLink} topic=${topic} group=${group} value=${key} />` },
    { label: "", cell: (key) => key && html`<${Pause} queue=${{ topic, group, paused: true }} selection=${selectionOf(key)} small />` },
  ];
  return html`<${PagedList} name="paused keys" path=${url`/v1/queues/${topic}/paused-keys`} query=${{ group }} items="keys" filter=${null}
    total=${paused_keys} columns=${columns} rowKey=${(key) => JSON.stringify(key)}
    tools=${html`<${OpenKey} topic=${topic} group=${group} />`} empty="No key is paused. Open a key to pause it." />`;
}
