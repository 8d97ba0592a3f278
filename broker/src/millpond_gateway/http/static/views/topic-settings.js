// A topic's settings, those that differ from their defaults first, and the dialog that changes one.
import { Action, api, Badge, bytes, Dialog, duration, Field, html, List, Loaded, Notice, plural, url, useData, useState } from "../frame/index.js";

const DELETING = ["retention_ms", "retention_bytes", "cleanup_policy"];

// A number of milliseconds or bytes in words; otherwise "".
function inWords(name, value) {
  if (value === "-1") return "no limit";
  if (!/^\d+$/.test(value)) return "";
  return name.includes("_ms") ? duration(value / 1000) : name.includes("bytes") ? bytes(Number(value)) : "";
}

const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

function Change({ topic, setting, close }) {
  const { name, choices } = setting;
  const [value, setValue] = useState(setting.value);
  const body = value === setting.default || (value === "" && setting.default === undefined) ? { unset: [name] } : { config: { [name]: value } };
  const mayDelete = DELETING.includes(name) && value !== setting.value && value !== "-1" && !(setting.value !== "-1" && Number(value) > Number(setting.value));
  const messages = [topic.partitions, ...Object.values(topic.priority_partitions)].flat().reduce((total, each) => total + (each.high_watermark - each.log_start), 0);
  const hint = [inWords(name, value), setting.default !== undefined && `The default is ${setting.default}`].filter(Boolean).join(". ");
  return html`
    <${Dialog} title="Change ${name}" label="Save" close=${close} danger=${mayDelete} disabled=${value === setting.value}
      submit=${() => api("PATCH", url`/v1/topics/${topic.name}`, { body })} done="Setting saved.">
      <p class="quiet">${withCode(setting.description)}</p>
      <${Field} label="Value" value=${value} hint=${hint} options=${choices.length > 0 && choices.map((each) => [each, each])}
        onInput=${(event) => setValue(event.target.value)} />
      ${mayDelete && html`<${Notice} tone="warn">The topic has ${plural(messages, "message")}. Any that the new setting does not retain will be permanently deleted.<//>`}
    <//>`;
}

export function Settings({ topic, mayChange }) {
  const columns = [
    { label: "Setting", cell: ({ name, isSet }) => html`<code>${name}</code> ${isSet && html`<${Badge} tone="info">changed<//>`}` },
    { label: "Value", cell: ({ name, value }) => html`<span title=${value}>${inWords(name, value) || value}</span>` },
    { label: "Description", wide: true, cell: ({ description }) => html`<span class="quiet">${withCode(description)}</span>` },
    mayChange && {
      label: "",
      cell: (setting) => html`
        <${Action} label="Change" aria-label="Change ${setting.name}" small allowed dialog=${(close) => html`<${Change} topic=${topic} setting=${setting} close=${close} />`} />`,
    },
  ];
  return html`
    <${Loaded} of=${useData("/v1/topic-settings", {}, { every: 0 })}>${({ settings }) => {
      const rows = Object.entries(topic.config).map(([name, value]) => {
        const about = settings.find((each) => each.name === name) ?? { description: "An annotation for users or tools.", choices: [] };
        return { ...about, name, value, isSet: value !== about.default };
      });
      return html`
        <${List} name="settings" rows=${rows.sort((a, b) => b.isSet - a.isSet || a.name.localeCompare(b.name))} columns=${columns} rowKey=${({ name }) => name}
          text=${({ name, description }) => `${name} ${description}`} detail=${({ description }) => html`<p>${withCode(description)}</p>`} />`;
    }}<//>`;
}
