// The dialog that writes one message to a topic.
import { api, base64Of, Dialog, Field, html, url, useMemo } from "../frame/index.js";

// JSON is sent as bytes. As a message's `value`, a string would lose its quotes, and null would be a tombstone.
function jsonOf(text) {
  try {
    JSON.parse(text);
  } catch (error) {
    throw new Error(`The value is not valid JSON: ${error.message}`);
  }
  return { base64: base64Of(text) };
}

function valueOf(format, text) {
  if (format === "json") return jsonOf(text);
  if (format === "base64") return { base64: text.replace(/\s/g, "") };
  if (format === "tombstone" && text) throw new Error("A tombstone has no value. Clear the value, or choose another format.");
  return format === "text" ? text : null;
}

function headersOf(text) {
  const headers = new Map();
  for (const line of text.split("\n").filter((each) => each.trim())) {
    const [, name, value] = /^\s*([^:\s][^:]*?)\s*:\s*(.*)$/.exec(line) ?? [];
    if (!name) throw new Error(`Write the header "${line}" as "name: value".`);
    if (headers.has(name)) throw new Error(`Duplicate header "${name}".`);
    headers.set(name, value);
  }
  return Object.fromEntries(headers);
}

export function Send({ topic, close }) {
  const keys = useMemo(() => new Map(), []); // by message, so one that is sent again after a lost answer is written once
  async function submit({ key, partition, format, value, headers }) {
    const allHeaders = { ...(format === "json" && { "content-type": "application/json" }), ...headersOf(headers) };
    const message = { key: key || null, value: valueOf(format, value), headers: allHeaders, partition: partition ? Number(partition) : null };
    const text = JSON.stringify(message);
    if (!keys.has(text)) keys.set(text, crypto.getRandomValues(new Uint32Array(4)).join("-"));
    const options = { body: [message], headers: { "Idempotency-Key": keys.get(text) } };
    return (await api("POST", url`/v1/topics/${topic.name}/messages`, options)).results[0];
  }
  return html`
    <${Dialog} title="Send a message to ${topic.name}" label="Send" close=${close} explicit submit=${submit}
      done=${({ partition, offset }) => `Message sent to partition ${partition} at offset ${offset}.`}>
      <div class="fields">
        <${Field} label="Key" name="key" placeholder="none" />
        <${Field} label="Partition" name="partition" options=${[["", "By key"], ...topic.partitions.map(({ partition }) => [String(partition), partition])]} />
        <${Field} label="Format" name="format" initial=${topic.config.schema === "none" ? "text" : "json"}
          options=${[["text", "Text"], ["json", "JSON"], ["base64", "Binary (Base64)"], ["tombstone", "Tombstone"]]} />
      </div>
      <${Field} label="Value" name="value" rows="7" />
      <${Field} label="Headers" name="headers" rows="2" hint="One per line, as name: value." />
    <//>`;
}
