// The steps of a job. One that waits for a signal can get it, and a job that has ended can go back to one.
import { Action, api, Card, count, Dialog, duration, Field, html, parseExactly, Preview, Table, Time, url } from "../frame/index.js";
import { capitalized, useMayChange } from "./jobs.js";

const ROWS_MAX = 200;
const KINDS = { step: "Function", sleep: "Sleep", signal: "Signal", jobs: "Other jobs" };
const MAY_GO_BACK = ["failed", "cancelled", "expired"];

const isWaiting = (job, step) => step.state === "waiting" && !job.finished_at;

function parsed(text) {
  try {
    return parseExactly(text || "null");
  } catch {
    throw new Error("The value is not JSON. Put a text in double quotes.");
  }
}

function Signal({ path, step, close }) {
  async function send({ value }) {
    const { counts } = await api("POST", `${path}/signals`, { body: { name: step.name, value: parsed(value) } });
    if (!counts) throw new Error("The job already has this signal, with another value.");
  }
  return html`<${Dialog} title=${`Send the signal ${step.name}`} close=${close} label="Send" done="The job has the signal." submit=${send}>
    <${Field} label="Value" name="value" hint=${'JSON, such as "yes" in double quotes, or true.'} />
  <//>`;
}

function Actions({ path, job, step }) {
  const confirm = {
    title: "Retry from this step?",
    body: html`<p class="reason">${step.name}</p><p>It runs again, and so do all later steps.</p>`,
    label: "Retry from it",
  };
  return html`<span class="actions">
    <${Action} label="Send signal" small allowed=${isWaiting(job, step) && step.kind === "signal"}
      dialog=${(close) => html`<${Signal} path=${path} step=${step} close=${close} />`} />
    <${Action} label="Retry from here" small allowed=${MAY_GO_BACK.includes(job.state) && step.state !== "received"} confirm=${confirm}
      run=${() => api("POST", `${path}/retry`, { query: { from_step: step.name } })} done=${({ state }) => `The job is ${state}.`} />
  </span>`;
}

export function Steps({ app, job }) {
  const allowed = useMayChange(app)(job.queue);
  const path = url`/v1/apps/${app}/jobs/${job.id}`;
  const title = job.steps.length > ROWS_MAX ? `The last ${ROWS_MAX} of ${count(job.steps.length)} steps` : "Steps";
  const end = (step) => isWaiting(job, step) && step.until && html`, ends <${Time} at=${step.until} />`;
  const columns = [
    { label: "Step", cell: (step) => step.name },
    { label: "Kind", cell: (step) => KINDS[step.kind] ?? step.kind },
    { label: "State", cell: (step) => html`${capitalized(step.state.replace("_", " "))}${end(step)}` },
    { label: "Took", cell: (step) => step.finished_at && duration((step.finished_at - step.started_at) / 1000) },
    { label: "Outcome", wide: true, cell: (step) => (step.error ?? step.result) !== null && html`<${Preview} value=${step.error ?? step.result} />` },
    allowed && { cell: (step) => html`<${Actions} path=${path} job=${job} step=${step} />` },
  ];
  return html`<${Card} title=${title}>
    <${Table} label="Steps" columns=${columns} rows=${job.steps.slice(-ROWS_MAX)} rowKey=${(step) => step.name} />
  <//>`;
}
