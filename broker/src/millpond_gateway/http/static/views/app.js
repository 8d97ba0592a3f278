// One app of millpond.tasks: its jobs, failures, queues, workers, declared tasks and latencies.
import {
  Action, api, atLeast, Badge, count, duration, exactDuration, go, href, html, Incomplete, List, Loaded, Page, REFRESH_MS, Tabs, url, useData, useLoad, useRights, useTab,
  wholeList,
} from "../frame/index.js";
import { Failures } from "./failures.js";
import { History } from "./history.js";
import { Jobs, useMayChange } from "./jobs.js";
import { PausedOrders, usePausedOrders } from "./orders.js";
import { isAtDepth, Pause, queueColumns } from "./queues.js";
import { RetryNow } from "./reruns.js";
import { countWorkers, Workers } from "./workers.js";

async function load(app, signal) {
  const [{ rows: tasks }, { rows: queues, complete }] = await Promise.all([
    wholeList(url`/v1/apps/${app}/tasks`, "tasks", {}, signal),
    wholeList("/v1/summaries/queues", "queues", { app }, signal),
  ]);
  return { tasks, complete, queues: queues.map((queue) => ({ ...queue, name: queue.topic.slice(`tasks.${app}.queue-`.length).replace(/\.task-(.*)/, " (task $1)") })) };
}

function AppQueues({ app, queues, pausedOrders }) {
  const may = useRights();
  const buttons = (row) => html`<span class="actions"><${RetryNow} queue=${{ ...row, paused_keys: pausedOrders }} noun="job" small /><${Pause} queue=${row} small /></span>`;
  const columns = [
    { label: "Queue", wide: true, cell: (row) => html`<a href=${href(["tasks", app], { tab: "jobs", queue: row.name.split(" ")[0] })}>${row.name}</a>` },
    ...queueColumns(),
    queues.some((row) => may("administer", "group", row.group)) && { label: "", cell: buttons },
  ].filter(Boolean);
  return html`<${List} name="queues" rows=${queues} columns=${columns} rowKey=${(row) => row.topic} text=${(row) => row.name} empty="The app has no queues yet." />`;
}

function RunNow({ app, task }) {
  const may = useRights();
  const allowed = may("write", "topic", `tasks.${app}.state`) && may("write", "topic", `tasks.${app}.queue-${task.queue}`);
  async function run() {
    const job = await api("POST", url`/v1/apps/${app}/jobs`, { body: { task: task.name } });
    go(href(["tasks", app, job.id]));
    return job;
  }
  const done = (job) => (job.is_new ? `Enqueued a job for ${task.name}.` : `${task.name} already has an unfinished job.`);
  return html`<${Action} label="Run now" aria-label=${`Run now: ${task.name}`} small allowed=${allowed} run=${run} done=${done} />`;
}

function DeclaredTasks({ app, tasks }) {
  const isPeriodic = (task) => Boolean(task.cron || task.every);
  const parameter = ({ name, annotation }) => (annotation ? `${name}: ${annotation}` : name);
  const columns = [
    { label: "Task", cell: (task) => html`<a class="short" href=${href(["tasks", app], { tab: "jobs", task: task.name })}>${task.name}</a>`, sort: (task) => task.name },
    { label: "Parameters", wide: true, cell: (task) => html`<code>${task.parameters.map(parameter).join(", ")}</code>` },
    { label: "Queue", cell: (task) => task.queue, sort: (task) => task.queue },
    { label: "Priority", cell: (task) => task.priority },
    { label: "Schedule", cell: (task) => (task.cron ? `${task.cron} (${task.timezone})` : task.every && `every ${exactDuration(task.every)}`) },
    { label: "Retention", number: true, cell: (task) => exactDuration(task.keep) },
    tasks.some(isPeriodic) && { label: "", cell: (task) => isPeriodic(task) && html`<${RunNow} app=${app} task=${task} />` },
  ].filter(Boolean);
  return html`<${List} name="tasks" rows=${tasks} columns=${columns} rowKey=${(task) => task.name} text=${(task) => `${task.name} ${task.queue}`}
    empty="No worker has declared its tasks yet." />`;
}

function Latency({ app }) {
  const times = (label, field) => [["p50", "median"], ["p95", "p95"], ["p99", "p99"]].map(([rank, name]) => ({
    label: `${label}, ${name}`, number: true, cell: (row) => duration(row[field] && row[field][rank] / 1000), sort: (row) => row[field]?.[rank],
  }));
  const columns = [
    { label: "Task", wide: true, cell: (row) => html`<a href=${href(["tasks", app], { tab: "jobs", task: row.task })}>${row.task}</a>`, sort: (row) => row.task },
    { label: "Jobs", number: true, cell: (row) => count(row.jobs), sort: (row) => row.jobs },
    ...times("Wait", "wait_ms"),
    ...times("Run", "run_ms"),
  ];
  return html`<${Loaded} of=${useData(url`/v1/apps/${app}/latencies`, {}, { every: 6 * REFRESH_MS })}>${({ tasks, complete }) => html`
    <${List} name="latencies" rows=${tasks} columns=${columns} rowKey=${(row) => row.task} text=${(row) => row.task} empty="No completed jobs yet." />
    <small>Based on ${complete ? "all" : "the most recent"} completed jobs still retained. Wait time is measured from when a job is due until it starts.</small>
  `}<//>`;
}

function Tab({ app, tasks, queues, paused }) {
  const tab = useTab("jobs");
  const allowed = useMayChange(app)();
  if (tab === "queues") return html`<${AppQueues} app=${app} queues=${queues} pausedOrders=${paused.data?.orders.length} />`;
  if (tab === "paused") return html`<${PausedOrders} app=${app} paused=${paused} />`;
  if (tab === "workers") return html`<${Workers} queues=${queues} />`;
  if (tab === "latency") return html`<${Latency} app=${app} />`;
  if (tab === "tasks") return html`<${DeclaredTasks} app=${app} tasks=${tasks} />`;
  if (tab !== "failures") return html`<${Jobs} app=${app} tasks=${tasks.map((task) => task.name)} queues=${queues.map((queue) => queue.name.split(" ")[0])} />`;
  return html`<${History} topic=${`tasks.${app}.state`} hasFailures /><${Failures} path=${url`/v1/apps/${app}`} filter=${{ state: "failed" }} noun="job" allowed=${allowed} hasTasks
    oneHref=${(id) => href(["tasks", app, id])} allHref=${(failure) => href(["tasks", app], { tab: "jobs", state: "failed", failure })} />`;
}

export function App({ app }) {
  const result = useLoad((signal) => load(app, signal), [app]);
  const queues = result.data?.queues ?? [];
  const paused = usePausedOrders(app);
  const orders = paused.data?.orders ?? [];
  const sum = (field) => queues.reduce((total, queue) => total + queue[field], 0);
  const badges = html`
    ${queues.some((queue) => queue.paused) && html`<${Badge} tone="warn">queue paused<//>`}
    ${orders.some((order) => order.failed_job) && html`<${Badge} tone="bad">order paused by a failure<//>`}
    ${queues.some(isAtDepth) && html`<${Badge} tone="bad">queue full<//>`}
    ${result.data?.complete && queues.some((queue) => queue.ready && !queue.workers) && html`<${Badge} tone="bad">no workers for queued jobs<//>`}`;
  return html`<${Page} title=${app} trail=${[["Tasks", href(["tasks"])]]} badges=${badges}>
    <${Loaded} of=${result}>${({ tasks, complete }) => html`
      ${!complete && html`<${Incomplete} />`}
      <${Tabs} tabs=${[
        ["jobs", "Jobs"], ["failures", "Failures", atLeast({ complete }, sum("dead"))], ["queues", "Queues", queues.length],
        ["workers", "Workers", atLeast({ complete }, countWorkers(queues))], ["tasks", "Tasks", tasks.length], ["latency", "Latency"],
        ...(orders.length > 0 || tasks.some((task) => task.order !== null) ? [["paused", "Paused orders", paused.data && atLeast(paused.data, orders.length)]] : []),
      ]} />
      <${Tab} app=${app} tasks=${tasks} queues=${queues} paused=${paused} />
    `}<//>
  <//>`;
}
