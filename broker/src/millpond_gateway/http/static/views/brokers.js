// The brokers: their state, their share of the data, their load and clients, and what happened to them.
import { atLeast, Badge, bytes, Card, compact, count, Empty, html, List, Loaded, Notice, Page, Stats, Tabs, useData, useTab } from "../frame/index.js";
import { BrokerState, clientName, cpuOf, Events, EVENTS_MAX, loopLagOf, useBrokerLoad } from "./cluster.js";

const CLIENTS_MAX = 1000;
const sum = (brokers, field) => brokers.reduce((total, broker) => total + (broker[field] ?? 0), 0);
const problemsOf = (broker) => [broker.why, ...broker.troubles.map((problem) => problem.text)].filter(Boolean);
const numbers = (label, field, format) => ({ label, number: true, cell: (broker) => format(broker[field]), sort: (broker) => broker[field] });

const COLUMNS = [
  { label: "Broker", cell: (broker) => html`<b>${broker.id}</b>`, sort: (broker) => broker.id },
  {
    label: "State",
    sort: (broker) => broker.state,
    cell: (broker) => html`
      <div class="wrapped">
        <${BrokerState} state=${broker.state} />
        ${broker.controller ? html`<${Badge} tone="info">controller<//>` : broker.voter && html`<${Badge}>voter<//>`}
        ${broker.load?.overloaded && html`<${Badge} tone="warn">overloaded<//>`}
        ${broker.leaving && html`<${Badge} tone="warn">leaving<//>`}
      </div>`,
  },
  { label: "Address", wide: true, cell: (broker) => html`<span class="whole"><code>${broker.address}</code> <span class="quiet">${broker.rack}</span></span>` },
  { label: "Version", cell: (broker) => html`<div class="wrapped">${broker.version}</div>` },
  { label: "CPU", number: true, cell: ({ load }) => cpuOf(load), sort: ({ load }) => load?.cpu },
  { label: "Loop lag", number: true, cell: ({ load }) => loopLagOf(load), sort: ({ load }) => load?.loop_lag_seconds },
  numbers("Leads", "leaders", count),
  numbers("Replicas", "replicas", count),
  numbers("Size", "size_bytes", bytes),
  numbers("Free disk", "disk_free_bytes", bytes),
];

function BrokerList() {
  const { loadOf } = useBrokerLoad();
  return html`
    <${Loaded} of=${useData("/v1/brokers", { limit: 1000 })}>${({ brokers, current }) => {
      const running = brokers.filter((broker) => broker.state === "running").length;
      const controller = brokers.find((broker) => broker.controller);
      return html`
        ${!current && html`<${Notice} tone="bad">No controller is reachable. Showing the last known state.<//>`}
        ${brokers.flatMap((broker) => problemsOf(broker).map((text) => html`<${Notice} tone="warn"><b>Broker ${broker.id}:</b> ${text}<//>`))}
        <${Stats} items=${[
          { label: "Running", value: `${running} of ${brokers.length}`, tone: running < brokers.length ? "bad" : "" },
          { label: "Controller", value: controller ? `Broker ${controller.id}` : "none", tone: controller ? "" : "bad" },
          { label: "Replicas", value: count(sum(brokers, "replicas")) },
          { label: "Stored", value: atLeast({ complete: brokers.every((broker) => broker.size_bytes !== null) }, sum(brokers, "size_bytes"), bytes) },
        ]} />
        <${List} name="brokers" rows=${brokers.map((broker) => ({ ...broker, load: loadOf(broker.id) }))} columns=${COLUMNS} rowKey=${(broker) => broker.id}
          text=${(broker) => `${broker.id} ${broker.address} ${broker.rack} ${broker.state} ${broker.version}`} />`;
    }}<//>`;
}

const CLIENTS = [
  { label: "Client ID", wide: true, cell: (client) => html`<span class="preview" title=${client.client_id}>${clientName(client)}</span>`, sort: clientName },
  numbers("Broker", "broker", String),
  numbers("Batches/s", "batches_per_second", compact),
  numbers("Deliveries/s", "deliveries_per_second", compact),
  numbers("Requests/s", "requests_per_second", compact),
  numbers("Bytes in/s", "bytes_in_per_second", bytes),
  numbers("Bytes out/s", "bytes_out_per_second", bytes),
];

// The same ranking as each broker's own, in observe/load.py.
const weightOf = (client) =>
  client.requests_per_second + client.batches_per_second + client.deliveries_per_second + (client.bytes_in_per_second + client.bytes_out_per_second) / 32768;

const Clients = () => html`
  <${Loaded} of=${useBrokerLoad(CLIENTS_MAX).result}>${({ brokers, silent }) => {
    if (brokers.some((broker) => broker.clients === null)) return html`<${Empty}>Listing clients requires permission to view the cluster.<//>`;
    const rows = brokers.flatMap(({ id, clients }) => clients.map((client) => ({ ...client, broker: id })));
    rows.sort((a, b) => weightOf(b) - weightOf(a));
    return html`
      ${Object.entries(silent).map(([id, reason]) => html`<${Notice} tone="warn">The clients of broker ${id} are missing: ${reason}<//>`)}
      <${List} name="clients" rows=${rows} columns=${CLIENTS} rowKey=${(row) => `${row.broker}/${row.client_id}`} text=${clientName}
        empty="No client was active in the last five seconds." />`;
  }}<//>`;

export function Brokers() {
  const tab = useTab("brokers");
  return html`
    <${Page} title="Brokers">
      <${Tabs} tabs=${[["brokers", "Status"], ["clients", "Clients"], ["events", "Events"]]} current=${tab} />
      ${tab === "clients" ? html`<${Clients} />` : tab === "events" ? html`<${Card}><${Events} limit=${EVENTS_MAX} /><//>` : html`<${BrokerList} />`}
    <//>`;
}
