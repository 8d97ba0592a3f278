// The order values of an app's jobs: which are paused, the job that holds one, and the buttons to pause and resume them.
import { Action, api, Badge, Card, Dialog, Facts, Field, href, html, List, Loaded, Notice, url, useData, useRights } from "../frame/index.js";
import { JobActions, RetryJobNow } from "./jobs.js";
import { State, stateOf } from "./states.js";

const LISTED_MAX = 1000;

const useMayPause = (app) => useRights()("write", "topic", `tasks.${app}.state`);
const change = (app, action, order) => api("POST", url`/v1/apps/${app}/${action}`, { query: { order } });
const PAUSED = "Order value paused. A running attempt will finish.";

function Resume({ app, order, small }) {
  const done = ({ is_paused }) => (is_paused ? "A failed job still holds the order value. Retry or skip that job." : "Order value resumed.");
  return html`<${Action} label="Resume order" small=${small} allowed=${useMayPause(app)} run=${() => change(app, "resume", order)} done=${done} />`;
}

function Skip({ app, id, failure_id, small }) {
  const confirm = { title: "Skip the failed job?", body: html`<p class="reason">${id}</p><p>The later jobs of its order value run without it. To run it first, retry it instead.</p>` };
  return html`<${Action} label="Skip job" small=${small} danger allowed=${useMayPause(app) && failure_id} confirm=${confirm}
    run=${() => api("POST", url`/v1/apps/${app}/skip`, { query: { failure_id } })} done="Job skipped." />`;
}

export function OrderAction({ app, job }) {
  const allowed = useMayPause(app);
  if (job.order === null) return null;
  if (job.is_order_paused) return html`<${Skip} app=${app} id=${job.id} failure_id=${job.failure_id} /><${Resume} app=${app} order=${job.order} />`;
  return html`<${Action} label="Pause order" allowed=${allowed} run=${() => change(app, "pause", job.order)} done=${PAUSED} />`;
}

export function BlockingJob({ app, id }) {
  const job = useData(url`/v1/apps/${app}/jobs/${id}`).data;
  const error = job?.errors.at(-1);
  const actions = job && html`<span class="actions"><${RetryJobNow} app=${app} job=${job} small /><${Skip} app=${app} id=${id} failure_id=${job.failure_id} small /><${JobActions} app=${app} job=${job} small /></span>`;
  return html`<${Card} title="Blocked by" actions=${actions}><${Facts} items=${[
    ["Job", html`<a href=${href(["tasks", app, id])}>${job?.task} <code>${id}</code></a>`],
    ["State", job && html`<${State} state=${stateOf(job)} />`],
    ["Last error", error && html`<span class="clamp">${error.type}: ${error.message}</span>`],
    ["Reason", job?.why || null],
  ]} /><//>`;
}

export const usePausedOrders = (app) => useData(url`/v1/apps/${app}/paused`, { limit: LISTED_MAX });

export function PausedOrders({ app, paused }) {
  const dialog = (close) => html`
    <${Dialog} title="Pause an order value" label="Pause" close=${close} submit=${({ order }) => change(app, "pause", order)} done=${PAUSED}>
      <${Field} name="order" label="Order value" required hint="The filled-in template of the tasks' order option. It need not have jobs yet." />
    <//>`;
  const columns = [
    { label: "Order value", wide: true, cell: (row) => html`<bdi>${row.order}</bdi>` },
    { label: "Paused", cell: (row) => html`<${Badge} tone=${row.failed_job ? "bad" : "warn"}>${row.is_requested ? "by request" : "by a failure"}<//>` },
    { label: "Failed job", cell: (row) => row.failed_job && html`<a href=${href(["tasks", app, row.failed_job])}><code>${row.failed_job}</code></a>` },
    { label: "", cell: (row) => html`<span class="actions"><${Skip} app=${app} id=${row.failed_job} failure_id=${row.failure_id} small />${row.is_requested && html`<${Resume} app=${app} order=${row.order} small />`}</span>` },
  ];
  const tools = html`<${Action} label="Pause an order value" allowed=${useMayPause(app)} dialog=${dialog} />`;
  return html`<${Loaded} of=${paused}>${({ orders, complete }) => html`
    ${!complete && html`<${Notice} tone="info">More order values are paused than this list shows.<//>`}
    <${List} name="paused" rows=${orders} columns=${columns} rowKey=${(row) => `${row.order} ${row.failed_job}`} text=${(row) => row.order} tools=${tools}
      empty="No order value is paused." />`}<//>`;
}
