// One message of a work queue: why it failed, what it contains, and where it is.
import {
  Card, Code, count, Facts, href, html, Loaded, Notice, Page, Preview, steps, Time, url, useLoad, useRights, Value, valueOf,
} from "../frame/index.js";
import { Bulk } from "./bulk.js";
import { causeOf, KeyLink } from "./key-lists.js";
import { MessageActions } from "./queue.js";
import { State } from "./states.js";
import { headersOf, Trace } from "./trace.js";

const OF_DEAD_LETTERS = "millpond-dead-"; // these headers repeat what the page says

async function find(topic, query, signal) {
  for await (const { messages } of steps("GET", url`/v1/queues/${topic}/search`, { query, signal })) {
    if (messages.length) return { found: messages[0] };
  }
  return { found: null };
}

function Actions({ topic, group, found }) {
  const { state, failure } = found;
  const allowed = useRights()("administer", "group", group) && state === "dead";
  return html`
    <${Bulk} path=${url`/v1/queues/${topic}`} filter=${{ group, state, failure }} action="retry" noun="dead letter"
      label="Retry all similar" allowed=${allowed} primary />
    <${MessageActions} topic=${topic} filter=${{ group, state, id: found.ref }} which=${found.id} />`;
}

function Details({ topic, group, found }) {
  const { message } = found;
  const headers = headersOf(message).filter(([name]) => !name.startsWith(OF_DEAD_LETTERS));
  return html`
    ${found.reason && html`<${Card} title="Why it failed"><${Code} text=${found.reason} label="Reason" /><//>`}
    <div class="columns">
      <${Card} title="Value"><${Value} value=${valueOf(message)} /><//>
      <${Card} title="Details"><${Facts} items=${[
        ["Key", message.key === null ? null : html`<${KeyLink} topic=${topic} group=${group} value=${message.key} />`],
        [found.state === "dead" ? "Dead-lettered" : "Written", html`<${Time} at=${message.timestamp} exact />`],
        ["Failed attempts", count(found.attempts)],
        ["Waits for", causeOf(found)],
        ["Next attempt", found.due && html`<${Time} at=${found.due} />`],
        ["Worker", found.worker || null],
        ...headers.map(([name, value]) => [`Header ${name}`, html`<${Preview} value=${value} />`]),
      ]} /><//>
    </div>
    <${Trace} id=${found.id} />`;
}

export function QueueMessage({ topic, group, id }) {
  const result = useLoad((signal) => find(topic, { group, id, limit: 1 }, signal), [id]);
  const found = result.data?.found;
  return html`<${Page} title=${found?.id ?? id} trail=${[["Queues", href(["queues"])], [`${group} on ${topic}`, href(["queues", topic, group])]]}
    badges=${found && html`<${State} state=${found.state} />`} actions=${found && html`<${Actions} topic=${topic} group=${group} found=${found} />`}>
    <${Loaded} of=${result}>${() => (found
      ? html`<${Details} topic=${topic} group=${group} found=${found} />`
      : html`<${Notice} tone="info">This message is not in the queue. It may have been settled or purged.<//>`)}<//>
  <//>`;
}
