// Scheduled messages and crons of all topics, by their next time.
import {
  Action, api, Badge, bytes, Choice, Facts, href, html, Loaded, Page, PagedList, Preview, Time, url, useData, useLoad, useMemo, useQuery,
  useRights, Value,
} from "../frame/index.js";
import { headersOf } from "./trace.js";

const KINDS = [["", "All types"], ["false", "One-time"], ["true", "Recurring"]];
const PREVIEW_BYTES_MAX = 64_000;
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
      ["Size", bytes(row.size_bytes)],
      ...headersOf(found).map(([name, value]) => [`Header ${name}`, html`<${Preview} value=${value} />`]),
    ]} />
    <${Value} value=${found.value} />
  `}<//>`;
}

// The list has no values, so each row asks once for its own. The message may have been delivered meanwhile.
function ValueCell({ row }) {
  const isShown = useRights()("view", "topic", row.topic) && row.size_bytes <= PREVIEW_BYTES_MAX;
  const asked = useMemo(() => isShown && api("GET", pathOf(row)).catch(() => null), [row.version]);
  const { data } = useLoad(async () => asked, [asked], { every: 0 });
  return data?.version === row.version ? html`<${Preview} value=${data.value} />` : html`<span class="quiet">${bytes(row.size_bytes)}</span>`;
}

function Cancel({ row }) {
  const may = useRights();
  if (row.app) return html`<a href=${href(["tasks", row.app], row.cron ? { tab: "tasks" } : { tab: "jobs", state: "scheduled" })}>In ${row.app}</a>`;
  const noun = row.cron ? "schedule" : "message";
  const confirm = {
    title: `Cancel 1 ${noun}?`,
    body: html`<p class="reason">${row.id}</p>
      <${Facts} items=${[["Due", html`<${Time} at=${row.at} exact />`], ["Key", html`<${Preview} value=${row.key} />`], ["Value", html`<${ValueCell} row=${row} />`]]} />
      <p>${row.cron ? "This schedule will no longer publish" : "This message will not be published"} to ${row.topic}. This cannot be undone.</p>`,
    label: `Cancel 1 ${noun}`,
  };
  return html`<${Action} label="Cancel" small danger allowed=${may("write", "topic", row.topic)} confirm=${confirm}
    run=${() => api("DELETE", pathOf(row), { query: { if_version: row.version } })} done=${`The ${noun} was cancelled.`} />`;
}

const repeatsOf = ({ cron, timezone }) => (cron ? html`<div class="cause"><code>${cron}</code> ${!cron.startsWith("@every") && html`<span class="quiet">${timezone}</span>`}</div>` : "once");

const COLUMNS = [
  { label: "Next delivery", cell: (row) => html`<${Time} at=${row.at} /> ${row.reason && html`<${Badge} tone="bad">blocked<//>`}` },
  {
    label: "Destination and ID",
    cell: ({ app, topic, id }) => html`
      <div class="cause key"><a class="clamp" href=${href(app ? ["tasks", app] : ["topics", topic])}>${app ? `App ${app}` : topic}</a><code class="clamp">${id}</code></div>`,
  },
  { label: "Key", cell: (row) => html`<div class="key"><${Preview} value=${row.key} /></div>` },
  { label: "Value", wide: true, cell: (row) => html`<${ValueCell} row=${row} />` },
  { label: "Schedule", cell: repeatsOf },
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
