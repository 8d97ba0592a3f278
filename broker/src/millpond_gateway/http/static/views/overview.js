// The cluster, what needs attention, the last hour in charts, and the apps, queues and groups.
import {
  about, atLeast, Badge, Card, count, duration, href, html, Icon, Incomplete, Loaded, Page, PagedList, plural, REFRESH_MS, rowsOf, Table, url,
  useData, useQuery, useRights,
} from "../frame/index.js";
import { Cluster, EventList, EVENTS_MAX, outagesIn, useBrokerLoad, useEvents } from "./cluster.js";
import { lagOf } from "./groups.js";
import { History } from "./history.js";
import { deadIn } from "./queues.js";

const FIRST_ROWS = 5;
const TABS = { dead_letters: "failures", no_workers: "workers", queue_failing: "waiting", keys_blocked: "blocked", keys_paused: "paused" };
const APP_TABS = { ...TABS, orders_paused: "paused", queue_paused: "queues", queue_at_depth: "queues", queue_slow: "queues" };

// The address at which the cause of an item can be seen.
function causeOf({ kind, topic, group, app, task, broker }) {
  if (kind === "task_failing" && app) return href(["tasks", app], { tab: "jobs", task });
  if (kind === "jobs_refused") return href(["tasks", app], { tab: "jobs", state: "retrying" });
  if (app) return href(["tasks", app], { tab: APP_TABS[kind] });
  if (topic && group) return href(["queues", topic, group], { tab: TABS[kind] });
  if (group) return href(["groups", group]);
  if (kind === "schedule_late") return href(["scheduled"], { "scheduled.q": topic });
  if (topic) return href(["topics", topic], { tab: kind === "writes_refused" ? null : "partitions" });
  return broker !== null || kind === "no_controller" ? href(["brokers"]) : null;
}

const Severity = ({ item }) => html`<${Badge} tone=${item.severity === "critical" ? "bad" : "warn"}>${item.severity}<//>`;
function Text({ item }) {
  const cause = causeOf(item) ?? (item.effects.length > 0 && causeOf(item.effects[0])); // a sum is worded after its largest part
  return cause ? html`<a href=${cause}>${item.text}</a>` : item.text;
}
const keyOf = (item) => JSON.stringify([item.kind, item.severity, item.topic, item.group, item.app, item.task, item.broker, ["broker_trouble", "writes_refused"].includes(item.kind) && item.cause, item.kind === "device_rejected" && item.text]);

// A broker's text is bounded and ends with its advice, so it is not cut off.
const Cause = ({ item }) => item.kind === "broker_trouble" ? html`<span class="whole">${item.cause}</span>` : item.cause;

const Findings = ({ items }) => html`
  <ul class="attention">
    ${items.map((item) => html`
      <li key=${keyOf(item)}><${Severity} item=${item} /><div>
        <${Text} item=${item} /><small title=${item.cause}><${Cause} item=${item} /></small><${Effects} item=${item} />
      </div></li>`)}
  </ul>`;

const headingOf = (kind, { length }) => kind === "broker_down" ? `${plural(length, "warning", "warnings")} caused by this` : `All ${count(length)}`;
const Effects = ({ item: { kind, effects } }) => effects.length > 0 && html`
  <details class="more"><summary>${headingOf(kind, effects)}</summary><${Findings} items=${effects} /></details>`;

const ATTENTION = [
  { label: "Severity", cell: (item) => html`<${Severity} item=${item} />` },
  { label: "Problem", cell: (item) => html`<${Text} item=${item} /><${Effects} item=${item} />` },
  { label: "Cause", wide: true, cell: (item) => html`<${Cause} item=${item} />` },
];

// An empty list may be five seconds old, or older after a failed refresh. The load is live.
function WorstFirst({ isOverloaded }) {
  const result = useData("/v1/attention", { limit: FIRST_ROWS, fold: true });
  return html`
    <${Loaded} of=${result}>${({ items, total }) => total === 0
      ? !result.error && !isOverloaded && html`<p class="all-well"><${Icon} name="good" /> Nothing needs attention.</p>`
      : html`
        <${Findings} items=${items} />
        ${total > items.length && html`<a href=${href([], { attention: "all" })}>Show all ${count(total)}</a>`}`}
    <//>`;
}

const deadOf = (row, link) => (deadIn(row) ? html`<a class="bad" href=${link}>${atLeast(row, row.dead)}</a>` : atLeast(row, 0));

const QUEUES = [
  {
    label: "Queue",
    wide: true,
    cell: ({ topic, group }) => html`<a href=${href(["queues", topic, group])}>${topic}</a> <span class="quiet">${group}</span>`,
  },
  { label: "Workers", number: true, cell: (queue) => atLeast(queue, queue.workers) },
  { label: "Backlog", number: true, cell: (queue) => atLeast(queue, queue.ready + queue.leased + queue.waiting) },
  { label: "Dead", number: true, cell: (queue) => deadOf(queue, href(["queues", queue.topic, queue.group], { tab: "dead" })) },
];

// A job that waits in a step or for its order has no message, so the queues give only a lower bound.
function Unfinished({ app }) {
  const mayCount = useRights()("view", "topic", `tasks.${app.app}.state`) && app.complete !== false;
  const { data, loading } = useData(mayCount ? url`/v1/apps/${app.app}/counts` : null, { limit: 1 }, { every: 3 * REFRESH_MS });
  if (!data) return !loading && atLeast({ complete: false }, app.ready + app.leased + app.waiting);
  const { scheduled, queued, running, retrying } = data.counts;
  return about({ is_estimate: !data.complete }, scheduled + queued + running + retrying);
}

const APPS = [
  { label: "App", wide: true, cell: ({ app }) => html`<a href=${href(["tasks", app])}>${app}</a>` },
  { label: "Workers", number: true, cell: (app) => atLeast(app, app.workers) },
  { label: "Unfinished jobs", number: true, cell: (app) => html`<${Unfinished} app=${app} />` },
  { label: "Failed jobs", number: true, cell: (app) => deadOf(app, href(["tasks", app.app], { tab: "failures" })) },
];

const GROUPS = [
  { label: "Group", wide: true, cell: ({ group }) => html`<a href=${href(["groups", group])}>${group}</a>` },
  { label: "Members", number: true, cell: (group) => count(group.members) },
  { label: "Lag", number: true, cell: lagOf },
  { label: "Lag in time", number: true, cell: (group) => duration(group.lag_seconds) },
];

const useFirstRows = (name, query) => useData(`/v1/summaries/${name}`, { ...query, limit: FIRST_ROWS });

function FirstRows({ title, name, section = name, result, columns, isOptional }) {
  const total = result.data?.total;
  if (isOptional && !total) return null;
  return html`
    <${Card} title=${title} actions=${total > FIRST_ROWS && html`<a href=${href([section])}>All ${count(total)} ${name}</a>`}>
      <${Loaded} of=${result}>${(data) => html`
        ${!data.complete && html`<${Incomplete} />`}
        ${total
          ? html`<${Table} label=${name} rows=${rowsOf(data, name)} columns=${columns} rowKey=${(row) => row.app ?? `${row.topic}/${row.group}`} />`
          : data.complete && html`<p class="quiet">There are no ${name}.</p>`}`}
      <//>
    <//>`;
}

function Workload() {
  const [apps, queues, groups] = [useFirstRows("apps"), useFirstRows("queues", { tasks: false }), useFirstRows("groups")];
  const hasWork = apps.data?.total > 0 || queues.data?.total > 0;
  return html`
    <${History} charts=${hasWork ? ["rates", "behind", "write", "wait"] : ["traffic", "bytes", "write", "lag"]} hasFailures />
    <div class="columns">
      <${FirstRows} title="Tasks" name="apps" section="tasks" result=${apps} columns=${APPS} isOptional />
      <${FirstRows} title="Queues" name="queues" result=${queues} columns=${QUEUES} />
      <${FirstRows} title="Consumer groups" name="groups" result=${groups} columns=${GROUPS} />
    </div>`;
}

// Only this part is rendered every second.
function Health() {
  const showsAll = useQuery()[0].attention === "all";
  const result = useData("/v1/cluster/state", {}, { isLive: true });
  const state = result.data;
  const load = useBrokerLoad();
  const events = useEvents({ limit: EVENTS_MAX });
  const isOverloaded = state?.brokers.some((broker) => load.loadOf(broker.id)?.overloaded);
  // The findings start over when this changes, so that they do not contradict the live state.
  const health = state && [state.current, state.offline > 0, state.under_replicated > 0, ...state.brokers.map((broker) => broker.state)].join();
  return html`
    <${Cluster} result=${result} load=${load} outages=${outagesIn(events.data?.events ?? [])} />
    <div class=${showsAll ? "stack" : "columns latest"}>
      <${Card} title="Latest events" actions=${html`<a href=${href(["brokers"], { tab: "events" })}>More events</a>`}><${EventList} result=${events} limit=${FIRST_ROWS} /><//>
      <${Card} title="Needs attention">
        ${showsAll
          ? html`<${PagedList} name="problems" path="/v1/attention" query=${{ fold: true }} items="items" columns=${ATTENTION} rowKey=${keyOf} empty=${isOverloaded ? "A broker is overloaded." : "Nothing needs attention."} />`
          : !result.loading && html`<${WorstFirst} key=${health} isOverloaded=${isOverloaded} />`}
      <//>
    </div>`;
}

export const Overview = () => html`<${Page} title="Overview"><${Health} /><${Workload} /><//>`;
