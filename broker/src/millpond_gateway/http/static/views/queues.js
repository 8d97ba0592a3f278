// All work queues, and the parts of their rows that the views of tasks share.
import { Action, api, Badge, count, duration, href, html, Page, PagedList, url, useRights } from "../frame/index.js";
import { alarming } from "./states.js";

export function QueueState({ queue }) {
  if (queue.paused) return html`<${Badge} tone="warn">paused<//>`;
  if (queue.workers) return html`<${Badge} tone="good">working<//>`;
  return html`<${Badge} tone=${queue.ready + queue.waiting ? "bad" : "quiet"}>no workers<//>`;
}

export function Pause({ queue: { topic, group, paused }, small }) {
  const may = useRights();
  const run = () => api("POST", url`/v1/queues/${topic}/${paused ? "resume" : "pause"}`, { query: { group } });
  return html`<${Action} label=${paused ? "Resume" : "Pause"} small=${small} allowed=${may("administer", "group", group)} run=${run}
    done=${paused ? "The queue is resumed." : "The queue is paused. Workers finish what they have."} />`;
}

export const COUNT_COLUMNS = [
  { label: "Workers", number: true, cell: (row) => count(row.workers) },
  { label: "Ready", number: true, cell: (row) => count(row.ready) },
  { label: "Leased", number: true, cell: (row) => count(row.leased) },
  { label: "Waiting", number: true, cell: (row) => count(row.waiting) },
];

export const QUEUE_COLUMNS = [
  { label: "State", cell: (row) => html`<${QueueState} queue=${row} />` },
  ...COUNT_COLUMNS,
  { label: "Dead", number: true, cell: (row) => alarming(row.dead, count(row.dead)) },
  { label: "Oldest", number: true, cell: (row) => duration(row.oldest_seconds || null) },
];

const COLUMNS = [
  { label: "Topic", wide: true, cell: (row) => html`<a href=${href(["queues", row.topic, row.group])}>${row.topic}</a>` },
  { label: "Group", cell: (row) => html`<span class="short" title=${row.group}>${row.group}</span>` },
  ...QUEUE_COLUMNS,
];

export function Queues() {
  return html`<${Page} title="Queues">
    <${PagedList} name="queues" path="/v1/summaries/queues" query=${{ tasks: false }} items="queues" columns=${COLUMNS}
      rowKey=${(row) => `${row.topic} ${row.group}`} empty="There are no work queues. One appears when its first worker connects." />
  <//>`;
}
