// The jobs of an app: a list for each state, and the buttons for one job or for a filter.
import {
  Action, api, Choice, count, Filter, href, html, Notice, PagedList, Preview, REFRESH_MS, Time, url, useData, useQuery, useRights,
} from "../frame/index.js";
import { Bulk } from "./bulk.js";
import { State } from "./states.js";

// What can be done with a job in each state.
const ACTIONS = {
  scheduled: ["cancel"], queued: ["cancel"], running: ["cancel"], retrying: ["cancel"],
  done: [], failed: ["retry", "purge"], cancelled: ["retry"], expired: ["retry"],
};
const MESSAGES_MAX = 3000; // counting reads messages, so it estimates the rest after this many, and then repeats less often
const FROM_CATALOGS = ["done", "cancelled"];

const FIELDS = [
  ...["id", "task", "queue", "state", "arguments", "result", "worker"].map((name) => ({ name, of: (job) => job[name] })),
  { name: "attempts", number: true, of: (job) => job.attempts },
  { name: "error", of: ({ errors }) => errors.map((error) => `${error.type}: ${error.message}`).at(-1) },
  ...["enqueued_at", "started_at", "finished_at"].map((name) => ({ name, of: (job) => job[name] && new Date(job[name]) })),
];

export const capitalized = (word) => word[0].toUpperCase() + word.slice(1);

// Returns a function that says whether the user may change the jobs of a queue.
export function useMayChange(app) {
  const may = useRights();
  return (queue) => may("write", "topic", `tasks.${app}.state`) && may("administer", "group", `tasks.${app}.queue-${queue || "default"}`);
}

export function JobActions({ app, job, small }) {
  const allowed = useMayChange(app)(job.queue);
  const offers = (action) => allowed && ACTIONS[job.state].includes(action);
  const send = (action) => () => api("POST", url`/v1/apps/${app}/jobs/${job.id}/${action}`);
  const done = ({ state }) => `The job is ${state}.`;
  const confirm = {
    title: "Cancel 1 job?",
    body: html`<p class="reason">${job.task} ${job.id}</p><p>If it has not begun, it never will. If it is running, it is told to stop.</p>`,
    label: "Cancel 1 job",
  };
  return html`<span class="actions">
    <${Action} label="Retry" small=${small} allowed=${offers("retry")} run=${send("retry")} done=${done} />
    <${Action} label="Cancel job" small=${small} danger allowed=${offers("cancel")} run=${send("cancel")} done=${done} confirm=${confirm} />
    <${Bulk} path=${url`/v1/apps/${app}`} filter=${{ state: job.state, id: job.id }} action="purge" noun="job"
      which=${`${job.task} ${job.id}`} small=${small} allowed=${offers("purge")} />
  </span>`;
}

function States({ app, state, filter }) {
  const every = (found) => (found.complete ? 1 : 6) * REFRESH_MS;
  const { counts, complete } = useData(url`/v1/apps/${app}/counts`, { queue: filter.queue, task: filter.task, limit: MESSAGES_MAX }, { every }).data ?? {};
  return html`<nav class="pills" aria-label="States">${["", ...Object.keys(ACTIONS)].map((each) => html`
    <a href=${href(["tasks", app], { tab: "jobs", ...filter, state: each })} aria-current=${each === state ? "true" : undefined}>
      ${capitalized(each || "all")}${each && counts && html` <b>${count(counts[each])}${!complete && !FROM_CATALOGS.includes(each) && counts[each] > 0 && "+"}</b>`}
    </a>`)}</nav>`;
}

function outcomeOf(job) {
  if (job.state === "done") return html`<${Preview} value=${job.result} />`;
  if (job.state === "running" && job.progress) return progressOf(job.progress);
  const error = job.errors.at(-1);
  return error && html`<${Preview} value=${`${error.type}: ${error.message}`} />`;
}

export const progressOf = ({ done, of, note }) => [of === null ? count(done) : `${count(done)} of ${count(of)}`, note].filter(Boolean).join(", ");

export function Jobs({ app, tasks, queues }) {
  const [query] = useQuery();
  const allowed = useMayChange(app)(query.queue);
  const state = Object.hasOwn(ACTIONS, query.state) ? query.state : "";
  const { task, queue, failure, field, "jobs.q": text } = query;
  const [path, chosen] = [url`/v1/apps/${app}`, { state, task, queue, failure, field }];
  const which = [task && `of the task ${task}`, queue && `in the queue ${queue}`, failure && "with this failure", field && `with the argument ${field}`, text && `that contain “${text}”`].filter(Boolean);
  const columns = [
    { label: "Job", cell: (job) => html`<div class="cause"><a class="short" href=${href(["tasks", app, job.id])}>${job.task}</a><code class="short">${job.id}</code></div>` },
    { label: "State", cell: (job) => html`<${State} state=${job.state} />` },
    { label: "Arguments", wide: true, cell: (job) => html`<${Preview} value=${job.arguments} />` },
    { label: "Outcome", wide: true, cell: outcomeOf },
    { label: "Attempts", number: true, cell: (job) => count(job.attempts) },
    { label: "When", cell: (job) => html`<${Time} at=${job.finished_at ?? job.due_at ?? job.enqueued_at} />` },
    allowed && state !== "done" && { label: "", cell: (job) => html`<${JobActions} app=${app} job=${job} small />` },
  ].filter(Boolean);
  const options = (all, names, wanted) => [["", all], ...[...new Set([...names, wanted].filter(Boolean))].map((name) => [name, name])];
  const tools = html`
    <${Filter} name="field" type="text" label="Argument" placeholder="Argument: order.id=7" />
    <${Choice} name="task" label="Task" options=${options("All tasks", tasks, task)} />
    <${Choice} name="queue" label="Queue" options=${options("All queues", queues, queue)} />
    ${(ACTIONS[state] ?? []).map((action) => html`<${Bulk} key=${action} path=${path} filter=${{ ...chosen, text }} action=${action} noun="job"
      allowed=${allowed} label=${`${capitalized(action)} ${which.length ? "matching" : "all"}`} which=${[`All ${state} jobs`, ...which].join(" ") + "."} />`)}`;
  return html`
    <${States} app=${app} state=${state} filter=${{ task, queue }} />
    ${failure && html`<${Notice} tone="info">The list has only one kind of failure. <a href=${href(["tasks", app], { tab: "jobs", state })}>Show all</a><//>`}
    <${PagedList} name="jobs" path=${`${path}/search`} query=${chosen} items="jobs" filter="text" columns=${columns} download=${{ file: `${app}-jobs`, fields: FIELDS }}
      rowKey=${(job) => job.id} tools=${tools} empty=${state ? `No job is ${state}.` : "There are no jobs."} />`;
}
