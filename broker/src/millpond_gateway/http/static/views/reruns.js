// The buttons that run a queue's messages again after a fix.
import { Action, api, Dialog, Field, html, Notice, plural, url, useLoad, useRights, useState } from "../frame/index.js";

// It can be sent only while it shows the count for its time.
function Replay({ topic, group, close }) {
  const [time, setTime] = useState("");
  const replay = (signal, more) => api("POST", url`/v1/queues/${topic}/replay`, { query: { group, since: new Date(time).getTime(), ...more }, signal });
  const { data, error } = useLoad(async (signal) => (time ? { time, ...(await replay(signal, { dry_run: true })) } : {}), [time], { every: 0 });
  const preview = data?.time === time && !error ? data : null;
  return html`<${Dialog} title="Replay finished messages" close=${close} label="Replay" danger explicit disabled=${!preview?.count}
    submit=${(_, { signal }) => replay(signal)} done=${({ count }) => `Replaying ${plural(count, "message")}.`}>
    <${Field} label="Sent since" name="since" type="datetime-local" required hint="In this browser's time zone."
      onInput=${(event) => setTime(event.target.value)} />
    ${error && html`<${Notice} tone="bad">${error.message}<//>`}
    ${preview && html`<p role="status">
      Workers will receive <strong>${plural(preview.count, "message")}</strong> again, including any that were purged or dead-lettered.
      Messages past the queue's TTL are skipped. Dead letters remain, and retrying them would run them again.
    </p>`}
  <//>`;
}

// Ends the retry delay of a queue's failed messages, or of the one with this `id`.
export const retryNow = ({ topic, group, id }) => api("POST", url`/v1/queues/${topic}/retry-now`, { query: { group, id } });

export function RetryNow({ queue: { topic, group, waiting }, id, noun = "message", ...button }) {
  const allowed = useRights()("administer", "group", group) && waiting > 0;
  return html`<${Action} ...${button} label="Retry now" allowed=${allowed} run=${() => retryNow({ topic, group, id })}
    done=${({ count }) => `Retrying ${plural(count, noun)}.`} />`;
}

export function Reruns({ queue }) {
  const { topic, group } = queue;
  const allowed = useRights()("administer", "group", group);
  return html`
    <${RetryNow} queue=${queue} primary />
    <${Action} label="Replay" allowed=${allowed} dialog=${(close) => html`<${Replay} topic=${topic} group=${group} close=${close} />`} />`;
}
