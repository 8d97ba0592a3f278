// The steps of a job. One that waits for a signal or a message can get it, and a job that has ended can go back to one.
import { Action, api, asJson, bytes, Card, count, Dialog, duration, Field, html, parseExactly, plural, Preview, Table, Time, url, useMemo } from "../frame/index.js";
import { capitalized, useMayChange } from "./jobs.js";

const ROWS_MAX = 200;
const KINDS = { step: "Function", sleep: "Sleep", signal: "Signal", message: "Message", jobs: "Child jobs" };
const MAY_GO_BACK = ["failed", "cancelled", "expired"];
const VALUE_HINT = 'JSON, such as "yes" in double quotes, or true.';

const isWaiting = (job, step) => step.state === "waiting" && !job.finished_at;

function parsed(text) {
  try {
    return parseExactly(text || "null");
  } catch {
    throw new Error("The value is not valid JSON. Enclose strings in double quotes.");
  }
}

function Signal({ path, step, close }) {
  async function send({ value }) {
    const { counts } = await api("POST", `${path}/signals`, { body: { name: step.name, value: parsed(value) } });
    if (!counts) throw new Error("The job already received this signal with a different value.");
  }
  return html`<${Dialog} title=${`Send signal ${step.name}`} close=${close} label="Send" done="Signal sent." submit=${send}>
    <${Field} label="Value" name="value" hint=${VALUE_HINT} />
  <//>`;
}

function Message({ path, channel, close }) {
  const keys = useMemo(() => new Map(), []); // by message, so one that is sent again after a lost answer is stored once
  function send(fields) {
    const body = { channel: fields.channel, value: parsed(fields.value) };
    const text = JSON.stringify(body);
    if (!keys.has(text)) keys.set(text, crypto.getRandomValues(new Uint32Array(4)).join("-"));
    return api("POST", `${path}/messages`, { body, headers: { "Idempotency-Key": keys.get(text) } });
  }
  return html`<${Dialog} title="Send a message to the job" close=${close} label="Send" done="Message sent." submit=${send}>
    <${Field} label="Channel" name="channel" initial=${channel} required />
    <${Field} label="Value" name="value" hint=${VALUE_HINT} />
  <//>`;
}

// The buttons that send a signal or a message to an unfinished job. A message can go to any channel, and the dialog
// proposes one on which the job waits, or else its latest. It is not offered until the job has asked for a message.
export function SendToJob({ app, job }) {
  const allowed = useMayChange(app)(job.queue) && !job.finished_at;
  const path = url`/v1/apps/${app}/jobs/${job.id}`;
  const signal = job.steps.find((step) => step.kind === "signal" && isWaiting(job, step));
  const receiving = job.steps.filter((step) => step.channel);
  const channel = (receiving.find((step) => isWaiting(job, step)) ?? receiving.at(-1))?.channel;
  return html`
    <${Action} label="Send signal" primary allowed=${allowed && signal} dialog=${(close) => html`<${Signal} path=${path} step=${signal} close=${close} />`} />
    <${Action} label="Send message" allowed=${allowed && channel}
      dialog=${(close) => html`<${Message} path=${path} channel=${channel} close=${close} />`} />`;
}

function Actions({ path, job, step }) {
  const confirm = {
    title: "Retry from this step?",
    body: html`<p class="reason">${step.name}</p><p>This step and all later steps will run again.</p>`,
    label: "Retry from step",
  };
  return html`<span class="actions">
    <${Action} label="Send signal" small allowed=${isWaiting(job, step) && step.kind === "signal"}
      dialog=${(close) => html`<${Signal} path=${path} step=${step} close=${close} />`} />
    <${Action} label="Send message" small allowed=${isWaiting(job, step) && step.kind === "message"}
      dialog=${(close) => html`<${Message} path=${path} channel=${step.channel} close=${close} />`} />
    <${Action} label="Retry from here" small allowed=${MAY_GO_BACK.includes(job.state) && step.state !== "received"} confirm=${confirm}
      run=${() => api("POST", `${path}/retry`, { query: { from_step: step.name } })} done=${({ state }) => `The job is ${state}.`} />
  </span>`;
}

function outcomeOf(step) {
  if (step.result_bytes !== null) return html`<span class="quiet">${bytes(step.result_bytes)}, too large to show here</span>`;
  return (step.error ?? step.result) !== null && html`<${Preview} value=${step.error ?? asJson(step.result)} />`;
}

export function Steps({ app, job }) {
  const allowed = useMayChange(app)(job.queue);
  const path = url`/v1/apps/${app}/jobs/${job.id}`;
  const title = job.steps.length > ROWS_MAX ? `Last ${ROWS_MAX} of ${count(job.steps.length)} steps` : "Steps";
  const end = (step) => isWaiting(job, step) && step.until && html`, ${step.kind === "step" ? "next attempt" : "ends"} <${Time} at=${step.until} />`;
  const since = (step) => step.state === "running" && html`, started <${Time} at=${step.started_at} />`;
  const tries = ({ failed_tries: failed }) => failed.length > 0 && html` <span class="quiet">after ${plural(failed.length, "failed attempt", "failed attempts")}</span>`;
  const channel = (step) => step.channel && html` on <span class="short">${step.channel}</span>`;
  const columns = [
    { label: "Step", cell: (step) => step.name },
    { label: "Type", cell: (step) => html`${KINDS[step.kind] ?? step.kind}${channel(step)}` },
    { label: "State", cell: (step) => html`${capitalized(step.state.replace("_", " "))}${tries(step)}${end(step)}${since(step)}` },
    { label: "Duration", cell: (step) => step.finished_at && duration((step.finished_at - step.started_at) / 1000) },
    { label: "Outcome", wide: true, cell: outcomeOf },
    allowed && { cell: (step) => html`<${Actions} path=${path} job=${job} step=${step} />` },
  ];
  return html`<${Card} title=${title}>
    <${Table} label="Steps" columns=${columns} rows=${job.steps.slice(-ROWS_MAX)} rowKey=${(step) => step.name} />
  <//>`;
}
