// Where a message is, and the steps of its trace if one was recorded.
import { Card, duration, Facts, href, html, Loaded, Table, Time, url, useData, useRights } from "../frame/index.js";
import { State } from "./states.js";

const SAMPLED = /^\w{2}-(\w{32})-\w{16}-\w[13579bdf]/; // the header traceparent, with its lowest flag set
const READERS = [
  { label: "Consumer", cell: (row) => html`<a href=${row.link}>${row.group}</a>` },
  { label: "State", cell: (row) => html`<${State} state=${row.state} />` },
  { label: "Reason", wide: true, cell: (row) => row.why },
];

export const headersOf = ({ headers }) => (Array.isArray(headers) ? headers : Object.entries(headers));

function Steps({ id }) {
  const { data: trace, error } = useData(url`/v1/traces/${id}`, {}, { every: 0 });
  if (!trace) return error ? html`<p class="quiet">Could not load the trace steps: ${error.message}</p>` : null;
  const share = (ms) => `${(100 * ms) / (trace.duration_ms || 1)}%`;
  const bar = (step) => html`<div class="span"><div class=${step.error ? "failed" : ""}
    style=${{ marginLeft: share(step.start_ms - trace.start_ms), width: share(step.duration_ms) }}></div></div>`;
  const columns = [
    { label: "Step", cell: (step) => html`${step.name} ${step.error && html`<${State} state="failed" />`}` },
    { label: "Duration", number: true, cell: (step) => duration(step.duration_ms / 1000) },
    { label: "Timeline", wide: true, cell: bar },
  ];
  return html`<${Table} label="Steps" columns=${columns} rows=${trace.steps} rowKey=${(step) => step.span_id} />`;
}

function Whereabouts({ found }) {
  const { topic, partition, offset } = found;
  const queueTopic = topic.replace(/\.(critical|high|low|background)$/, "");
  const readers = [
    ...found.queues.map((each) => ({ ...each, link: href(["queues", queueTopic, each.group]) })),
    ...found.groups.map((each) => ({ ...each, link: href(["groups", each.group]) })),
  ];
  const parent = found.message && headersOf(found.message).find(([name]) => name === "traceparent");
  const traceId = useRights()("view", "topic", "millpond.traces") && SAMPLED.exec(parent?.[1] ?? "")?.[1];
  return html`
    <${Facts} items=${[
      ["Message", offset === null ? found.id : html`<a href=${href(["topics", topic], { tab: "messages", from: "offset", partition, offset })}>${found.id}</a>`],
      ["Log status", [found.state, found.why].filter(Boolean).join(": ")],
      ["On brokers", found.in_sync.join(", ") || null],
      ["Received", found.received && html`<${Time} at=${found.received} exact />`],
      ["Acknowledged after", found.acknowledged_ms === null ? null : duration(found.acknowledged_ms / 1000)],
    ]} />
    ${readers.length > 0 && html`<${Table} label="Consumers" columns=${READERS} rows=${readers} rowKey=${(row) => row.link} />`}
    ${traceId && html`<${Steps} id=${traceId} />`}`;
}

export function Trace({ id }) {
  const result = useData("/v1/trace", { id });
  return html`<${Card} title="Trace"><${Loaded} of=${result}>${(found) => html`<${Whereabouts} found=${found} />`}<//><//>`;
}
