// All work queues, and the parts of their rows that the views of tasks share.
import { Action, api, atLeast, Badge, count, duration, href, html, Page, PagedList, plural, url, useRights } from "../frame/index.js";
import { alarming } from "./states.js";

export const isAtDepth = ({ ready, unjudged = 0, leased, waiting, depth }) => Boolean(depth) && ready - unjudged + leased + waiting >= depth;

// A topic's work queues share its dead-letter topic, so without every broker's data, their count is not even a lower bound.
export const deadIn = (row) => (row.complete === false && !row.app ? 0 : row.dead);

export const QueueState = ({ queue }) => html`
  <${Activity} queue=${queue} /> ${isAtDepth(queue) && html`<${Badge} tone="bad">full<//>`}
  ${" "}${queue.blocked_keys > 0 && html`<${Badge} tone="warn">${plural(queue.blocked_keys, "key")} blocked<//>`}
  ${" "}${queue.paused_keys > 0 && html`<${Badge} tone="warn">${plural(queue.paused_keys, "key")} paused<//>`}`;

function Activity({ queue }) {
  if (queue.paused) return html`<${Badge} tone="warn">paused<//>`;
  if (queue.failing) return html`<${Badge} tone="bad">failing<//>`;
  if (queue.workers) return html`<${Badge} tone=${queue.blocked_keys || queue.paused_keys ? "quiet" : "good"}>working<//>`;
  if (queue.complete === false) return html`<${Badge}>unknown<//>`;
  return html`<${Badge} tone=${queue.ready + queue.waiting ? "bad" : "quiet"}>no workers<//>`;
}

// With a `selection`, it pauses or resumes only that key.
export function Pause({ queue: { topic, group, paused }, selection, small }) {
  const noun = selection ? "Key" : "Queue";
  const may = useRights();
  const run = () => api("POST", url`/v1/queues/${topic}/${paused ? "resume" : "pause"}`, { query: { group, ...selection } });
  return html`<${Action} label=${paused ? "Resume" : "Pause"} small=${small} allowed=${may("administer", "group", group)} run=${run}
    done=${paused ? `${noun} resumed.` : `${noun} paused. Workers will finish their in-flight messages.`} />`;
}

// The labels of the counts are those for messages, or for the jobs of tasks.
export const countColumns = ([ready, leased, waiting, dead] = ["Queued", "In flight", "Deferred", "Failed"]) => [
  { label: "Workers", number: true, cell: (row) => atLeast(row, row.workers) },
  { label: ready, number: true, cell: (row) => (row.unjudged && row.complete !== false ? `up to ${count(row.ready)}` : atLeast(row, row.ready - (row.unjudged ?? 0))) },
  { label: leased, number: true, cell: (row) => atLeast(row, row.leased) },
  { label: waiting, number: true, cell: (row) => atLeast(row, row.waiting) },
  { label: dead, number: true, cell: (row) => alarming(deadIn(row), atLeast(row, deadIn(row))) },
];

export const queueColumns = (labels) => [
  { label: "State", cell: (row) => html`<${QueueState} queue=${row} />` },
  ...countColumns(labels),
  { label: "Oldest", number: true, cell: (row) => duration(row.oldest_seconds || null) },
];

export const QUEUE_COLUMNS = [
  { label: "Topic", wide: true, cell: (row) => html`<a href=${href(["queues", row.topic, row.group])}>${row.topic}</a>` },
  { label: "Group", cell: (row) => html`<span class="short" title=${row.group}>${row.group}</span>` },
  { label: "Backlog", number: true, cell: (row) => atLeast(row, row.ready + row.leased + row.waiting) },
  ...queueColumns(["Ready", "Leased", "Waiting", "Dead"]),
];

export function Queues() {
  return html`<${Page} title="Queues">
    <${PagedList} name="queues" path="/v1/summaries/queues" query=${{ tasks: false }} items="queues" columns=${QUEUE_COLUMNS}
      rowKey=${(row) => `${row.topic} ${row.group}`} empty="There are no work queues. One appears when its first worker connects." />
  <//>`;
}
