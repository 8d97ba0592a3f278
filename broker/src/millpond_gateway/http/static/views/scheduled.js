// Scheduled messages and crons of all topics, by their next time.
import {
  Action, api, Badge, bytes, Choice, Facts, href, html, Loaded, Page, PagedList, Preview, Time, url, useData, useQuery, useRights, Value,
} from "../frame/index.js";
import { valueOf } from "./queue.js";
import { headersOf } from "./trace.js";

const KINDS = [["", "All types"], ["false", "One-time"], ["true", "Recurring"]];
const pathOf = (row) => url`/v1/topics/${row.topic}/scheduled/${row.id}`;

function Contents({ row }) {
  const result = useData(pathOf(row), {}, { every: 0 });
  return html`<${Loaded} of=${result}>${(found) => html`
    <${Facts} items=${[
      ["ID", row.id],
      ["Next delivery", html`<${Time} at=${row.at} exact />`],
      ["Blocked because", row.reason || null],
      ["Key", row.key === null ? null : html`<${Preview} value=${row.key} />`],
      ["Priority", row.priority],
      ...headersOf(found).map(([name, value]) => [`Header ${name}`, html`<${Preview} value=${value} />`]),
    ]} />
    <${Value} value=${valueOf(found)} />
  `}<//>`;
}

function Cancel({ row }) {
  const may = useRights();
  if (row.app) return html`<a href=${href(["tasks", row.app], row.cron ? { tab: "tasks" } : { tab: "jobs", state: "scheduled" })}>In ${row.app}</a>`;
  const noun = row.cron ? "schedule" : "message";
  const confirm = {
    title: `Cancel 1 ${noun}?`,
    body: html`<p class="reason">${row.id}</p><p>${row.cron ? "This schedule will no longer publish" : "This message will not be published"} to ${row.topic}. This cannot be undone.</p>`,
    label: `Cancel 1 ${noun}`,
  };
  return html`<${Action} label="Cancel" small danger allowed=${may("write", "topic", row.topic)} confirm=${confirm}
    run=${() => api("DELETE", pathOf(row))} done=${`The ${noun} was cancelled.`} />`;
}

const repeatsOf = ({ cron, timezone }) => (cron ? html`<code>${cron}</code> ${!cron.startsWith("@every") && html`<span class="quiet">${timezone}</span>`}` : "once");

const COLUMNS = [
  { label: "Next delivery", cell: (row) => html`<${Time} at=${row.at} /> ${row.reason && html`<${Badge} tone="bad">blocked<//>`}` },
  { label: "ID", wide: true, cell: (row) => row.id },
  { label: "Destination", cell: ({ app, topic }) => html`<a class="short" href=${href(app ? ["tasks", app] : ["topics", topic])}>${app ? `App ${app}` : topic}</a>` },
  { label: "Schedule", cell: repeatsOf },
  { label: "Size", number: true, cell: (row) => bytes(row.size_bytes) },
  { label: "", cell: (row) => html`<${Cancel} row=${row} />` },
];

export function Scheduled() {
  const [{ repeating, topic }] = useQuery();
  return html`<${Page} title="Scheduled">
    <${PagedList} name="scheduled" path="/v1/scheduled" query=${{ repeating, topic }} items="scheduled" columns=${COLUMNS} rowKey=${pathOf}
      detail=${(row) => html`<${Contents} row=${row} />`} tools=${html`<${Choice} name="repeating" label="Type" options=${KINDS} />`}
      isFiltered=${Boolean(repeating || topic)} empty="No scheduled messages." />
  <//>`;
}
