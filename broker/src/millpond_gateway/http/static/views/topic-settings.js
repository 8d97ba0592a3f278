// A topic's settings, those that differ from their defaults first, and the dialog that changes one.
import { Action, api, Badge, Dialog, exactBytes, exactDuration, Field, html, List, Loaded, Notice, plural, url, useData, useState } from "../frame/index.js";

// A number of milliseconds or bytes in words; otherwise "".
function inWords(name, value) {
  if (value === "-1") return "no limit";
  if (!/^\d+$/.test(value)) return "";
  return name.includes("_ms") ? exactDuration(value / 1000) : name.includes("bytes") ? exactBytes(Number(value)) : "";
}

const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

// What the gateway makes of a typed value. Only a valid one may be saved, so that its `hint` has been shown.
export function useParsed(name, text, topic) {
  const { data, error } = useData(text ? url`/v1/topic-settings/${name}` : null, { value: text, topic }, { every: 0 });
  const problem = error?.message ?? data?.problem;
  return { ...data, isValid: Boolean(data) && !problem, hint: problem || data?.words };
}

function Change({ topic, setting, close }) {
  const { name, choices } = setting;
  const isAmount = inWords(name, "1") !== "";
  const [text, setText] = useState(isAmount ? "" : setting.value);
  const parsed = useParsed(name, text, topic.name);
  const isRemoved = text === "" && setting.default === undefined;
  const body = isRemoved || parsed.value === setting.default ? { unset: [name] } : { config: { [name]: parsed.value } };
  const typedDefault = name.includes("_ms") && setting.default !== "-1" ? `${setting.default}ms` : setting.default;
  const mayDelete = parsed.isValid && parsed.deletes !== 0;
  const shown = (value) => inWords(name, value) || value;
  const hint = `Currently ${shown(setting.value)}.${setting.default === undefined ? "" : ` The default is ${shown(setting.default)}.`}`;
  return html`
    <${Dialog} title="Change ${name}" label="Save" close=${close} danger=${mayDelete} disabled=${!isRemoved && (!parsed.isValid || parsed.value === setting.value)}
      submit=${() => api("PATCH", url`/v1/topics/${topic.name}`, { body })} done="Setting saved.">
      <p class="quiet">${withCode(setting.description)}</p>
      <${Field} label="Value" value=${text} options=${choices.length > 0 && choices.map((each) => [each, each])} onInput=${(event) => setText(event.target.value)}
        placeholder=${isAmount ? `such as ${name.includes("_ms") ? "30d or 12h" : "500MB or 2GiB"}` : null} hint=${hint} />
      ${isAmount && setting.isSet && html`<div><button type="button" class="small" onClick=${() => setText(typedDefault)}>Use the default</button></div>`}
      ${(isAmount || !parsed.isValid) && parsed.hint && html`<${Notice} tone=${parsed.isValid ? "info" : "bad"}>${parsed.isValid && "New value: "}${parsed.hint}<//>`}
      ${mayDelete && html`<${Notice} tone="warn">${parsed.deletes ? `Up to ${plural(parsed.deletes, "message")}` : "Messages that it does not retain"} will be permanently deleted.<//>`}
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
        <${Action} label="Change" aria-label="Change ${setting.name}" small allowed=${!setting.isFixed} dialog=${(close) => html`<${Change} topic=${topic} setting=${setting} close=${close} />`} />`,
    },
  ];
  return html`
    <${Loaded} of=${useData("/v1/topic-settings", { topic: topic.name }, { every: 0 })}>${({ settings, fixed }) => {
      const rows = Object.entries(topic.config).map(([name, value]) => {
        const about = settings.find((each) => each.name === name) ?? { description: "An annotation for users or tools.", choices: [] };
        return { ...about, name, value, isSet: value !== about.default, isFixed: fixed.includes(name) };
      });
      return html`
        <${List} name="settings" rows=${rows.sort((a, b) => b.isSet - a.isSet || a.name.localeCompare(b.name))} columns=${columns} rowKey=${({ name }) => name}
          text=${({ name, description }) => `${name} ${description}`} detail=${({ description }) => html`<p>${withCode(description)}</p>`} />`;
    }}<//>`;
}
