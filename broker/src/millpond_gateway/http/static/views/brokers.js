// The brokers: their state, their share of the data, and what they report.
import { Badge, bytes, count, html, List, Loaded, Notice, Page, Stats, useData } from "../frame/index.js";

const sum = (brokers, field) => brokers.reduce((total, broker) => total + (broker[field] ?? 0), 0);
const problemsOf = (broker) => [broker.why, ...broker.troubles.map((problem) => problem.text)].filter(Boolean);
const numbers = (label, field, format) => ({ label, number: true, cell: (broker) => format(broker[field]), sort: (broker) => broker[field] });

const COLUMNS = [
  { label: "Broker", cell: (broker) => html`<b>${broker.id}</b>`, sort: (broker) => broker.id },
  {
    label: "State",
    sort: (broker) => broker.state,
    cell: (broker) => html`
      <div class="actions">
        <${Badge} tone=${broker.state === "running" ? "good" : "bad"}>${broker.state.replace("_", " ")}<//>
        ${broker.controller ? html`<${Badge} tone="info">controller<//>` : broker.voter && html`<${Badge}>voter<//>`}
        ${broker.leaving && html`<${Badge} tone="warn">leaving<//>`}
      </div>`,
  },
  { label: "Address", wide: true, cell: (broker) => html`<code>${broker.address}</code> <span class="quiet">${broker.rack}</span>` },
  { label: "Version", cell: (broker) => broker.version },
  numbers("Leads", "leaders", count),
  numbers("Replicas", "replicas", count),
  numbers("Size", "size_bytes", bytes),
  numbers("Free disk", "disk_free_bytes", bytes),
];

export function Brokers() {
  return html`
    <${Page} title="Brokers">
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
            { label: "Stored", value: bytes(sum(brokers, "size_bytes")) },
          ]} />
          <${List} name="brokers" rows=${brokers} columns=${COLUMNS} rowKey=${(broker) => broker.id}
            text=${(broker) => `${broker.id} ${broker.address} ${broker.rack} ${broker.state} ${broker.version}`} />`;
      }}<//>
    <//>`;
}
