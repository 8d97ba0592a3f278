// Erases one key of a topic, after showing how much that is.
import { Action, api, confirmAction, Dialog, Field, html, plural, url, useRights } from "../frame/index.js";

const ERASE_SECONDS = 3600;
const amount = ({ records, scheduled }) => `${plural(records, "record")} and ${plural(scheduled, "scheduled message")}`;

// `key` is a text, or {base64}.
function erasing(topic, key, label) {
  const erase = (dry_run, signal) => api("POST", url`/v1/topics/${topic}/erase`, { body: { keys: [key], dry_run }, seconds: ERASE_SECONDS, signal });
  async function confirm({ signal }) {
    const found = await erase(true, signal);
    return {
      title: `Erase the key “${label}”?`,
      body: html`<p>This permanently erases ${amount(found)} from ${topic}, on every broker's disk.
        That includes finished messages and dead letters, and no other group or consumer gets them either.</p>
        ${found.unmatched.length > 0 && html`<p><b>Nothing has this key.</b> It has to match exactly, including its case and any quotes.</p>`}
        ${found.kept.map((text) => html`<p>Note that ${text}.</p>`)}`,
      typed: topic,
    };
  }
  return { label: "Erase key", danger: true, confirm, run: ({ signal }) => erase(false, signal), done: (erased) => `Erased ${amount(erased)}.` };
}

export const EraseKey = ({ topic, selection, label }) =>
  html`<${Action} allowed=${useRights()("administer", "topic", topic)} ...${erasing(topic, selection.key ?? { base64: selection.key_base64 }, label)} />`;

export function AskForKeyToErase({ topic, close }) {
  const submit = ({ key, base64 }) => erasing(topic, base64 ? { base64: key } : key, key);
  return html`
    <${Dialog} title="Erase a key" label="Count its records" close=${close} submit=${submit} done=${confirmAction}>
      <${Field} label="Key" name="key" required hint="Exactly as it is stored. Nothing is erased before you confirm." />
      <${Field} type="checkbox" name="base64" label="The key is binary, and written in base64" />
    <//>`;
}
