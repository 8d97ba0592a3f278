// The live state of the cluster: its brokers, the health of its partitions, and its events.
import { Badge, count, duration, exactTime, href, html, Loaded, Notice, Stats, Time, useData } from "../frame/index.js";

export const EVENTS_MAX = 200;
const OUTAGE_SHOWN_MS = 15 * 60_000; // a supervisor may restart a broker before anybody has looked

const EVENT_TONES = {
  broker_fenced: "bad", partition_offline: "bad", isr_shrunk: "warn", broker_stopping: "warn", broker_joined: "good", isr_expanded: "good", gap: "gap quiet",
  duplicate_broker: "warn",
};

export const BrokerState = ({ state }) => html`<${Badge} tone=${state === "running" ? "good" : "bad"}>${state.replace("_", " ")}<//>`;
export const cpuOf = (load) => (load ? `${count(100 * load.cpu)}%` : "–");
export const loopLagOf = (load) => duration(load?.loop_lag_seconds);
export const clientName = (client) => client.client_id || "(no ID)";

export function staleNotice({ current }, error) {
  const why = error ? "The gateway is not responding." : !current && "There is no controller, or the brokers are not responding to the gateway.";
  return why && html`<${Notice} tone="bad"><b>This may be out of date.</b> ${why} Showing the last known state.<//>`;
}

// The load has its own request, because that waits for slow brokers.
export function useBrokerLoad(clients = 1) {
  const result = useData("/v1/cluster/load", { clients }, { isLive: true });
  const data = result.error ? undefined : result.data;
  return { result, loadOf: (id) => data?.brokers.find((broker) => broker.id === id), silent: data?.silent ?? {} };
}

export const useEvents = (query) => useData("/v1/cluster/events", query, { isLive: true });

// The latest event of each broker that was recently fenced.
export function outagesIn(events) {
  const recent = events.filter(({ kind, time }) => kind === "broker_fenced" && Date.now() - time < OUTAGE_SHOWN_MS);
  return [...Map.groupBy(recent, (event) => event.broker).values()].map(([latest]) => latest);
}

// The newest events, except that outages keep their place, and the ISR changes that follow from them give way.
function headlines(events, limit) {
  const isRoutine = ({ kind, reason }) => kind === "isr_expanded" || (kind === "isr_shrunk" && reason.startsWith("broker_"));
  const byImportance = new Set([...outagesIn(events), ...events.slice(0, 1), ...events.filter((event) => !isRoutine(event)), ...events]);
  const chosen = [...byImportance].slice(0, limit);
  return events.filter((event) => chosen.includes(event));
}

function Broker({ broker: { id, state, leaders, replicas, in_sync }, isController, isCurrent, load, silence, outage }) {
  const isRunning = state === "running";
  const facts = [["Leads", count(leaders)], ["In sync", `${count(in_sync)} of ${count(replicas)}`], ["CPU", cpuOf(load)], ["Loop lag", loopLagOf(load)]];
  const busiest = load?.overloaded && load.clients?.[0];
  return html`
    <section class="card broker ${isRunning ? "" : "down"}" aria-label="Broker ${id}">
      <div class="title">
        <h2>Broker ${id}</h2>
        ${isCurrent ? html`<${BrokerState} state=${state} />` : html`<${Badge}>was ${state}<//>`}
        ${isController && html`<${Badge} tone="info">controller<//>`}
        ${load?.overloaded && html`<${Badge} tone="warn">overloaded<//>`}
        ${isRunning && in_sync < replicas && html`<${Badge} tone="warn">behind<//>`}
      </div>
      <dl>${facts.map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>
      ${outage && html`<small class="warn"><${Time} at=${outage.time} />: ${outage.message}.</small>`}
      ${isRunning && silence && html`<small class="warn">No load data: ${silence}</small>`}
      ${busiest && html`<small class="clamp">Busiest client: <a href=${href(["brokers"], { tab: "clients" })}>${clientName(busiest)}</a></small>`}
    </section>`;
}

// These are usually left over from a smaller cluster. The other weaknesses are choices, so they are folded.
const isLeftOver = ({ kind }) => kind === "too_few_voters" || kind === "one_replica";
const weaknessText = ({ message, advice }) => html`${message[0].toUpperCase()}${message.slice(1)}.<br /><code>${advice}</code>`;

function Tolerance({ tolerance: { writes, records, weaknesses } }) {
  const choices = weaknesses.filter((weakness) => !isLeftOver(weakness));
  return html`
    <section class="tolerance" aria-label="Fault tolerance">
      <p>
        <b class=${writes ? "" : "warn"}>${writes} ${writes === 1 ? "broker" : "brokers"}</b> can fail without stopping writes,
        and <b class=${records ? "" : "warn"}>${records}</b> without losing records.
      </p>
      ${weaknesses.filter(isLeftOver).map((weakness) => html`<${Notice} tone="warn">${weaknessText(weakness)}<//>`)}
      ${choices.length > 0 && html`
        <details><summary>Topic settings that weaken this</summary>${choices.map((weakness) => html`<p>${weaknessText(weakness)}</p>`)}</details>`}
    </section>`;
}

// `result` is that of /v1/cluster/state, `load` that of `useBrokerLoad`, and `outages` that of `outagesIn`.
export function Cluster({ result, load: { loadOf, silent }, outages }) {
  return html`
    <${Loaded} of=${result}>${({ current, controller, brokers, partitions, under_replicated, offline, degraded_topics, degraded_topic_count, tolerance }) => {
      const running = brokers.filter((broker) => broker.state === "running").length;
      const links = degraded_topics.map((name, at) => html`${at > 0 && ", "}<a href=${href(["topics", name], { tab: "partitions" })}>${name}</a>`);
      return html`
        ${staleNotice({ current }, result.error)}
        <${Stats} items=${[
          { label: "Brokers running", value: current ? `${running} of ${brokers.length}` : "unknown", tone: current && running === brokers.length ? "" : "bad", href: href(["brokers"]) },
          { label: "Controller", value: controller ? `Broker ${controller}` : "unknown", tone: controller ? "" : "bad" },
          { label: "Partitions", value: count(partitions) },
          { label: "Under-replicated", value: count(under_replicated), note: under_replicated > 0 && "including internal topics", tone: under_replicated ? "warn" : "" },
          { label: "Offline", value: count(offline), tone: offline ? "bad" : "" },
        ]} />
        ${tolerance && !result.error && html`<${Tolerance} tolerance=${tolerance} />`}
        <div class="brokers">
          ${brokers.map((broker) => html`
            <${Broker} key=${broker.id} broker=${broker} isController=${broker.id === controller} isCurrent=${current && !result.error}
              load=${loadOf(broker.id)} silence=${silent[broker.id]} outage=${outages.find((event) => event.broker === broker.id)} />`)}
        </div>
        ${links.length > 0 && html`<p class="quiet">Affected topics: ${links}${degraded_topic_count > links.length && ` and ${count(degraded_topic_count - links.length)} more`}</p>`}`;
    }}<//>`;
}

function Event({ event: { time, kind, message } }) {
  const [, summary, examples] = /^(.*?)(?: \((.*)\))?$/s.exec(message);
  const at = time === null ? null : new Date(time);
  const isToday = at?.toDateString() === new Date().toDateString();
  return html`
    <li class=${EVENT_TONES[kind] ?? "quiet"}>
      ${at ? html`<time datetime=${at.toISOString()} title=${exactTime(at)}>${exactTime(at).split(" ")[isToday ? 1 : 0]}</time>` : html`<small>Gap</small>`}
      <span>${summary} ${examples && html`<small class="clamp" title=${examples}>${examples}</small>`}</span>
    </li>`;
}

// `result` is that of `useEvents`.
export const EventList = ({ result, limit }) => html`
  <${Loaded} of=${result}>${({ events }) => events.length
    ? html`<ol class="events" aria-label="Events">${headlines(events, limit).map((event) => html`<${Event} event=${event} />`)}</ol>`
    : html`<p class="quiet">There are no events.</p>`}
  <//>`;

export const Events = ({ topic, limit }) => html`<${EventList} result=${useEvents({ topic, limit: EVENTS_MAX })} limit=${limit} />`;
