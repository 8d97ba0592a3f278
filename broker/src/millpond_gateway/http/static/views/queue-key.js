// One key of a work queue: its backlog and why it waits. Every action on this page concerns only that key.
import { Action, api, Badge, Card, Code, duration, Facts, href, html, Loaded, Page, plural, Stats, Tabs, Time, url, useData, useRights, useTab } from "../frame/index.js";
import { Bulk } from "./bulk.js";
import { EraseKey } from "./erase.js";
import { causeOf } from "./key-lists.js";
import { Messages, STATES, stateTiles } from "./queue.js";
import { Pause } from "./queues.js";
import { Reruns } from "./reruns.js";

function Skip({ queue: { topic, group }, failed: { id, reason }, allowed }) {
  const confirm = {
    title: "Skip the failed message?",
    body: html`<p class="reason">${id}: ${reason}</p><p>It is given up, as a dead letter if the queue keeps those. Its key's later messages run without it.</p>`,
  };
  async function run() {
    const { count } = await api("POST", url`/v1/queues/${topic}/skip`, { query: { group, id } });
    if (!count) throw new Error("Nothing was changed. This message has been skipped, retried or purged meanwhile.");
  }
  return html`<${Action} label="Skip message" danger allowed=${allowed} confirm=${confirm} run=${run} done="Message skipped." />`;
}

function Actions({ queue, selection, label, isPaused, canPause }) {
  const { topic, group } = queue;
  const allowed = useRights()("administer", "group", group);
  const failed = queue.blocked.find((each) => each.waits_for === "operator");
  return html`
    <${Reruns} queue=${{ ...queue, paused_keys: isPaused }} selection=${selection} />
    ${failed && html`<${Skip} queue=${queue} failed=${failed} allowed=${allowed} />`}
    ${canPause && html`<${Pause} queue=${{ topic, group, paused: isPaused }} selection=${selection} />`}
    <${Bulk} path=${url`/v1/queues/${topic}`} filter=${{ group, state: "unfinished", ...selection }} action="purge" noun="message" label="Purge key"
      which=${`All unfinished messages with the key “${label}”.`} allowed=${allowed && queue.ready + queue.leased + queue.waiting > 0} />
    <${EraseKey} topic=${topic} selection=${selection} label=${label} />`;
}

function Blocker({ queue: { topic, group }, first }) {
  return html`<${Card} title="Why it waits">
    <${Facts} items=${[
      ["First message", html`<a href=${href(["queues", topic, group, first.id])}>${first.id}</a>`],
      ["Waits for", causeOf(first)],
      ["Written", html`<${Time} at=${first.timestamp} />`],
      ["Failed", first.attempts > 0 && plural(first.attempts, "time")],
      ["Next attempt", first.due && html`<${Time} at=${first.due} />`],
    ]} />
    ${first.reason && html`<${Code} text=${first.reason} label="Reason" />`}
  <//>`;
}

function Contents({ queue, selection, label, parts }) {
  const chosen = useTab(Object.keys(STATES).findLast((state) => state !== "dead" && queue[state] > 0) ?? "ready");
  const state = Object.hasOwn(STATES, chosen) ? chosen : "ready";
  return html`
    <${Stats} items=${[...stateTiles(queue, parts), { label: "Oldest", value: duration(queue.oldest_seconds || null), note: "not yet settled" }]} />
    ${queue.blocked.map((first) => html`<${Blocker} key=${first.id} queue=${queue} first=${first} />`)}
    <${Tabs} current=${state} tabs=${Object.entries(STATES).map(([each, about]) => [each, about.label, queue[each]])} />
    <${Messages} key=${state} topic=${queue.topic} group=${queue.group} state=${state} total=${queue[state]} selection=${selection} keyLabel=${label} />`;
}

// The key is a part of the address's path, so that no tab or link of this page can drop it.
export function QueueKey({ topic, group, text, base64 }) {
  const selection = base64 ? { key_base64: base64 } : { key: text };
  const label = text ?? `${base64} (base64)`;
  const parts = ["queues", topic, group, ...(base64 ? ["binary-key", base64] : ["key", text])];
  const result = useData(url`/v1/queues/${topic}`, { group, ...selection });
  const pause = useData(url`/v1/queues/${topic}/paused-keys`, { group, ...selection }).data;
  const settings = useData("/v1/queues", { topic, limit: 1000 }).data?.queues.find((each) => each.group === group);
  const isPaused = pause?.keys.length > 0;
  const queue = result.data;
  return html`<${Page} title=${`Key ${label}`} trail=${[["Queues", href(["queues"])], [`${group} on ${topic}`, href(["queues", topic, group])]]}
    badges=${queue && html`
      ${isPaused && html`<${Badge} tone="warn">paused<//>`}
      ${queue.blocked.some((each) => each.waits_for !== "resume") && html`<${Badge} tone="warn">blocked<//>`}
      ${queue.paused && html`<${Badge} tone="warn">queue paused<//>`}`}
    actions=${queue && html`<${Actions} queue=${queue} selection=${selection} label=${label} isPaused=${isPaused} canPause=${pause && settings?.order === "key"} />`}>
    <${Loaded} of=${result}>${(found) => html`<${Contents} queue=${found} selection=${selection} label=${label} parts=${parts} />`}<//>
  <//>`;
}
