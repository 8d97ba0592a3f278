// One work queue: its counts, a list for each state, its failures and its workers.
import {
  Card, count, duration, exactDuration, Facts, Filter, href, html, Loaded, Notice, Page, PagedList, plural, Preview, Stats, Tabs,
  Time, url, useData, useQuery, useRights, useTab, valueOf,
} from "../frame/index.js";
import { Bulk } from "./bulk.js";
import { Failures } from "./failures.js";
import { History } from "./history.js";
import { BlockedKeys, causeOf, KeyLink, LongestBlocked, OpenKey, PausedKeys } from "./key-lists.js";
import { messageFields } from "./messages.js";
import { isAtDepth, Pause, QueueState } from "./queues.js";
import { Reruns } from "./reruns.js";
import { Workers } from "./workers.js";

export const STATES = {
  ready: { label: "Ready", note: "awaiting a worker", empty: "No ready messages." },
  leased: { label: "Leased", note: "held by workers", empty: "No leased messages." },
  waiting: { label: "Waiting", note: "for a retry or their key", empty: "No waiting messages." },
  dead: { label: "Dead", note: "failed permanently", empty: "There are no dead letters." },
};

const FIELDS = [
  { name: "id", of: (row) => row.id },
  { name: "attempts", number: true, of: (row) => row.attempts },
  { name: "reason", of: (row) => row.reason },
  ...messageFields((row) => row.message),
];

export const nounOf = (state) => (state === "dead" ? "dead letter" : "message");

// The buttons for the messages of a filter, or for one.
export function MessageActions({ topic, filter, suffix = "", ...rest }) {
  const allowed = useRights()("administer", "group", filter.group);
  const common = { path: url`/v1/queues/${topic}`, filter, noun: nounOf(filter.state), allowed, ...rest };
  return html`<span class="actions">
    ${filter.state === "dead" && html`<${Bulk} ...${common} action="retry" label=${`Retry${suffix}`} />`}
    <${Bulk} ...${common} action="purge" label=${`Purge${suffix}`} />
  </span>`;
}

// On a key's page, `selection` has the parameters that select the key, and `keyLabel` names it.
export function Messages({ topic, group, state, total, selection, keyLabel }) {
  const [query] = useQuery();
  const allowed = useRights()("administer", "group", group);
  const [text, chosen] = [query["messages.q"], { group, state, failure: query.failure, field: query.field, ...selection }];
  const isFiltered = Boolean(text || query.failure || query.field);
  const hasFailed = state === "dead" || state === "waiting";
  const columns = [
    { label: "Message", cell: (row) => html`<div class="narrow"><a href=${href(["queues", topic, group, row.ref])}>${row.id}</a></div>` },
    { label: state === "dead" ? "Dead-lettered" : "Written", cell: (row) => html`<${Time} at=${row.message.timestamp} />` },
    !selection && { label: "Key", cell: (row) => html`<div class="narrow"><${KeyLink} topic=${topic} group=${group} value=${row.message.key} /></div>` },
    { label: "Value", wide: true, cell: (row) => html`<${Preview} value=${valueOf(row.message)} />` },
    hasFailed && { label: "Reason", wide: true, cell: (row) => row.reason && html`<${Preview} value=${row.reason} />` },
    hasFailed && { label: "Attempts", number: true, cell: (row) => count(row.attempts) },
    state === "waiting" && { label: "Next attempt", cell: (row) => (row.due ? html`<${Time} at=${row.due} />` : html`<div class="narrow quiet">waits for ${causeOf(row)}</div>`) },
    state === "leased" && { label: "Worker", cell: (row) => html`<span class="short">${row.worker}</span>` },
    allowed && { label: "", cell: (row) => html`<${MessageActions} topic=${topic} filter=${{ group, state, id: row.ref }} which=${row.id} small />` },
  ].filter(Boolean);
  const which = [selection && `with the key “${keyLabel}”`, text && `that contain “${text}”`, query.field && `with the field ${query.field}`].filter(Boolean).join(", ");
  const tools = total > 0 && html`
    ${!selection && html`<${OpenKey} topic=${topic} group=${group} />`}
    <${Filter} name="field" type="text" label="JSON field" placeholder="JSON field: user.id=7" />
    <${MessageActions} topic=${topic} filter=${{ ...chosen, text }} suffix=${isFiltered ? " matching" : " all"} which=${which && `Only those ${which}.`} />`;
  return html`
    ${query.failure && html`<${Notice} tone="info">Filtered to one failure type. <a href=${href(["queues", topic, group], { tab: state })}>Show all</a><//>`}
    <${PagedList} name="messages" path=${url`/v1/queues/${topic}/search`} query=${chosen} items="messages" filter="text"
      download=${total > 0 && { file: `${topic}-${state}`, fields: FIELDS }}
      isFiltered=${isFiltered} total=${isFiltered ? undefined : total} columns=${columns} rowKey=${(row) => row.ref} tools=${tools} empty=${STATES[state].empty} />`;
}

function Settings({ topic, group }) {
  const result = useData("/v1/queues", { topic, limit: 1000 });
  const facts = (queue) => [
    ["Topic", html`<a href=${href(["topics", topic])}>${topic}</a>`],
    ["Group", group],
    ["Retry delays", queue.retries === null ? "default" : queue.retries.map(exactDuration).join(", ") || "no retries"],
    ["Lease", exactDuration(queue.lease)],
    ["Time to live", queue.ttl === null ? "no limit" : exactDuration(queue.ttl)],
    ["Maximum depth", queue.depth === null ? "no limit" : plural(queue.depth, "message")],
    ["Maximum depth per key", queue.depth_per_key ? plural(queue.depth_per_key, "message") : null],
    ["Rate limit", queue.rate === null ? "no limit" : `${queue.rate} per second`],
    ["Order", queue.order],
    ["After a permanent failure", queue.order === "none" ? null : queue.on_dead === "pause" ? "pause the key" : "continue with the key"],
    ["Fair scheduling", queue.fair || null],
    ["Give up after", queue.give_up_after ? exactDuration(queue.give_up_after) : null],
    ["Filter", queue.filter ? html`<code>${queue.filter}</code>` : null],
    ["Dead letters", queue.dead_letter ? "retained" : "discarded"],
    ["Webhook", queue.webhook || null],
  ];
  return html`<${Card} title="Settings"><${Loaded} of=${result}>${({ queues }) =>
    queues.filter((each) => each.group === group).map((queue) => html`<${Facts} items=${facts(queue)} />`)}<//><//>`;
}

// The counts by state, as links to the tabs of the page at `parts`.
export const stateTiles = (queue, parts) => Object.entries(STATES).map(([tab, { label, note }]) => ({
  label, note, value: count(queue[tab]), href: href(parts, { tab }), tone: tab === "dead" && queue.dead ? "bad" : undefined,
}));

function Summary({ queue }) {
  const { topic, group } = queue;
  return html`
    <${Stats} items=${[...stateTiles(queue, ["queues", topic, group]), { label: "Oldest", value: duration(queue.oldest_seconds || null), note: "not yet settled" }]} />
    ${queue.blocked.length > 0 && html`<${LongestBlocked} queue=${queue} />`}
    <${History} topic=${topic} group=${group} charts=${["work", "backlog", "wait"]} />
    <${Settings} topic=${topic} group=${group} />`;
}

function Tab({ queue }) {
  const { topic, group } = queue;
  const tab = useTab("summary");
  const allowed = useRights()("administer", "group", group);
  if (Object.hasOwn(STATES, tab)) return html`<${Messages} key=${tab} topic=${topic} group=${group} state=${tab} total=${queue[tab]} />`;
  if (tab === "blocked") return html`<${BlockedKeys} queue=${queue} />`;
  if (tab === "paused") return html`<${PausedKeys} queue=${queue} />`;
  if (tab === "workers") return html`<${Workers} queues=${[{ topic, group }]} />`;
  if (tab !== "failures") return html`<${Summary} queue=${queue} />`;
  return html`<${Failures} path=${url`/v1/queues/${topic}`} filter=${{ group, state: "dead" }} noun="dead letter" allowed=${allowed}
    oneHref=${(id) => href(["queues", topic, group, id])} allHref=${(failure) => href(["queues", topic, group], { tab: "dead", failure })} />`;
}

export function Queue({ topic, group }) {
  const result = useData(url`/v1/queues/${topic}`, { group });
  const found = result.data;
  const failing = useData("/v1/summaries/queues", { topic, limit: 1000 }).data?.queues.find((each) => each.group === group)?.failing;
  return html`<${Page} title=${group === topic ? topic : `${group} on ${topic}`} trail=${[["Queues", href(["queues"])]]}
    badges=${found && html`<${QueueState} queue=${{ ...found, failing }} />`}
    actions=${found && html`<${Reruns} queue=${found} /><${Pause} queue=${found} />`}>
    <${Loaded} of=${result}>${(queue) => html`
      ${failing && html`<${Notice} tone="bad">
        The queue keeps failing: ${plural(failing.failed, "attempt")} in ${duration(failing.seconds)}. ${failing.error && `Latest error: ${failing.error}`}
      <//>`}
      ${isAtDepth(queue) && html`<${Notice} tone="bad">
        The queue is full and is rejecting new messages: its maximum depth is ${count(queue.depth)}. Let workers catch up, or raise the depth.
      <//>`}
      ${queue.unjudged > 0 && html`<${Notice} tone="warn">
        The counts are not final: the queue's filter has yet to check ${plural(queue.unjudged, "message")}.
      <//>`}
      ${queue.full > 0 && html`<${Notice} tone="warn">
        Too many messages are in flight in ${plural(queue.full, "partition")}, which blocks new deliveries there.
      <//>`}
      <${Tabs} tabs=${[
        ["summary", "Summary"],
        ...Object.entries(STATES).map(([state, { label }]) => [state, label, queue[state]]),
        ...(queue.order === "none" ? [] : [["blocked", "Blocked keys", queue.blocked_keys]]),
        ...(queue.order === "key" ? [["paused", "Paused keys", queue.paused_keys]] : []),
        ["failures", "Failures"],
        ["workers", "Workers", queue.workers],
      ]} />
      <${Tab} queue=${queue} />
    `}<//>
  <//>`;
}
