// The buttons that run a queue's messages again after a fix. With a `selection`, they concern only that key.
import { Action, api, Dialog, Field, html, Notice, plural, url, useLoad, useRights, useState } from "../frame/index.js";

// It can be sent only while it shows the count for its times.
function Replay({ topic, group, selection, close }) {
  const [since, setSince] = useState("");
  const [until, setUntil] = useState("");
  const times = `${since} ${until}`;
  const query = { group, ...selection, since: new Date(since).getTime(), until: until && new Date(until).getTime() };
  const replay = (signal, more) => api("POST", url`/v1/queues/${topic}/replay`, { query: { ...query, ...more }, signal });
  const { data, error } = useLoad(async (signal) => (since ? { times, ...(await replay(signal, { dry_run: true })) } : {}), [times], { every: 0 });
  const preview = data?.times === times && !error ? data : null;
  return html`<${Dialog} title=${`Replay finished messages${selection ? " of this key" : ""}`} close=${close} label="Replay" danger explicit disabled=${!preview?.count}
    submit=${(_, { signal }) => replay(signal)} done=${({ count }) => `Replaying ${plural(count, "message")}.`}>
    <${Field} label="Sent since" name="since" type="datetime-local" required hint="In this browser's time zone."
      onInput=${(event) => setSince(event.target.value)} />
    <${Field} label="Sent before" name="until" type="datetime-local" hint="Optional." onInput=${(event) => setUntil(event.target.value)} />
    ${error && html`<${Notice} tone="bad">${error.message}<//>`}
    ${preview && html`<p role="status">
      Workers will receive <strong>${plural(preview.count, "message")}</strong> again, including any that were purged or dead-lettered.
      Messages past the queue's TTL are skipped. Dead letters remain, and retrying them would run them again.
    </p>`}
  <//>`;
}

// Ends the delay of a queue's messages, or of the one with this `id`. It ends no pause.
export function RetryNow({ queue: { topic, group, waiting, paused, paused_keys }, id, selection, noun = "message", ...button }) {
  const allowed = useRights()("administer", "group", group) && waiting > 0;
  const held = paused ? "The queue is paused, so nothing runs" : paused_keys && `A paused ${noun === "job" ? "order value" : "key"} runs nothing`;
  const done = ({ count }) => (held ? `Ended the delay of ${plural(count, noun)}. ${held} until it is resumed.` : `Retrying ${plural(count, noun)}.`);
  return html`<${Action} ...${button} label="Retry now" allowed=${allowed} done=${done} run=${() => api("POST", url`/v1/queues/${topic}/retry-now`, { query: { group, id, ...selection } })} />`;
}

export function Reruns({ queue, selection }) {
  const { topic, group } = queue;
  const allowed = useRights()("administer", "group", group);
  return html`
    <${RetryNow} queue=${queue} selection=${selection} primary />
    <${Action} label="Replay" allowed=${allowed} dialog=${(close) => html`<${Replay} topic=${topic} group=${group} selection=${selection} close=${close} />`} />`;
}
