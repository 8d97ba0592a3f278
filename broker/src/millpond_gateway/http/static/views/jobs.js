// The jobs of an app: a list for each state, and the buttons for one job or for a filter.
import {
  Action, api, asJson, atLeast, Choice, count, Dialog, Field, Filter, href, html, Notice, PagedList, Preview, REFRESH_MS, steps, Time, url, useData, useLoad, useQuery, useRights,
} from "../frame/index.js";
import { Bulk } from "./bulk.js";
import { State, stateOf } from "./states.js";

// What can be done with a job in each state.
const ACTIONS = {
  scheduled: ["cancel"], queued: ["cancel"], running: ["cancel"], retrying: ["cancel"],
  done: [], failed: ["retry", "purge"], cancelled: ["retry"], expired: ["retry"],
};
// The lists by name, each with its filter. Scheduled jobs have two.
const LISTS = {
  all: { state: "" },
  waiting: { state: "scheduled", waiting: "true" },
  delayed: { state: "scheduled", waiting: "false" },
  ...Object.fromEntries(Object.keys(ACTIONS).filter((state) => state !== "scheduled").map((state) => [state, { state }])),
};
const MESSAGES_MAX = 3000; // counting reads messages, so it estimates the rest after this many, and then repeats less often
const STEPS_MAX = 5; // of a search that counts; after these, its counts are lower bounds
const FROM_CATALOGS = ["waiting", "done", "cancelled"];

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

function Cancel({ app, job, close }) {
  const send = ({ force }) => api("POST", url`/v1/apps/${app}/jobs/${job.id}/cancel`, { query: { force: force && true } });
  const done = ({ state }) => (ACTIONS[state].includes("cancel") ? "The job will be cancelled once it has stopped or has undone its steps." : `The job is ${state}.`);
  return html`<${Dialog} title="Cancel 1 job?" label="Cancel 1 job" close=${close} danger explicit submit=${send} done=${done}>
    <div class="question"><p class="reason">${job.task} ${job.id}</p><p>A pending job will not start. A running job will be asked to stop.</p></div>
    <${Field} type="checkbox" name="force" label="Force" hint="Ends the job without undoing its steps. This needs no worker." />
  <//>`;
}

// Renders only for a job that waits out a retry delay or a snooze. Unlike a delayed job, a snoozed one has a message in its queue.
export function RetryJobNow({ app, job, ...button }) {
  const path = url`/v1/apps/${app}/jobs/${job.id}`;
  const isSnoozed = Boolean(useData(job.waits_for === "time" && !job.is_waiting ? `${path}/message` : null).data?.id);
  const allowed = useMayChange(app)(job.queue) && job.due_at !== null && (isSnoozed || (job.state === "retrying" && job.errors.length > 0));
  async function run() {
    if ((await api("GET", path)).state !== job.state) throw new Error("The job is not waiting for a retry delay."); // it may have been cancelled
    return api("POST", `${path}/retry`);
  }
  return html`<${Action} ...${button} label="Retry now" allowed=${allowed} run=${run} done=${({ why }) => why || "Retrying the job."} />`;
}

export function JobActions({ app, job, small }) {
  const allowed = useMayChange(app)(job.queue);
  const offers = (action) => allowed && ACTIONS[job.state].includes(action);
  const send = (action) => () => api("POST", url`/v1/apps/${app}/jobs/${job.id}/${action}`);
  const done = ({ state, why }) => why || `The job is ${state}.`;
  return html`<span class="actions">
    <${Action} label="Retry" small=${small} allowed=${offers("retry")} run=${send("retry")} done=${done} />
    <${Action} label="Cancel job" small=${small} danger allowed=${offers("cancel")} dialog=${(close) => html`<${Cancel} app=${app} job=${job} close=${close} />`} />
    <${Bulk} path=${url`/v1/apps/${app}`} filter=${{ state: job.state, id: job.id }} action="purge" noun="job"
      which=${`${job.task} ${job.id}`} small=${small} allowed=${offers("purge")} />
  </span>`;
}

async function countJobs(app, { queue, task }, signal) {
  const { complete, waiting, counts: states } = await api("GET", url`/v1/apps/${app}/counts`, { query: { queue, task, limit: MESSAGES_MAX }, signal });
  const counts = { ...states, waiting, delayed: states.scheduled - waiting };
  return { isQuick: complete, textOf: (name) => atLeast({ complete: complete || FROM_CATALOGS.includes(name) || !counts[name] }, counts[name]) };
}

// Only a search can filter by the contents of jobs.
async function countMatches(app, { "jobs.q": text, ...filter }, signal) {
  const found = [];
  for await (const step of steps("GET", url`/v1/apps/${app}/search`, { query: { ...filter, text, limit: 1000 }, signal })) {
    if (found.push({ states: step.jobs.map(stateOf), next: step.next }) === STEPS_MAX) break;
  }
  const states = found.flatMap((step) => step.states);
  return { isQuick: found.length === 1, textOf: (name) => atLeast({ complete: !found.at(-1).next }, states.filter((state) => state === name).length) };
}

function States({ app, state, waiting, filter }) {
  const load = filter.failure || filter.field || filter["jobs.q"] ? countMatches : countJobs;
  const counted = useLoad((signal) => load(app, filter, signal), [app, JSON.stringify(filter)], { every: ({ isQuick }) => (isQuick ? 1 : 6) * REFRESH_MS }).data;
  const isCurrent = (list) => list.state === state && (waiting === undefined || list.waiting === waiting);
  return html`<nav class="pills" aria-label="States">${Object.entries(LISTS).map(([name, list]) => html`
    <a href=${href(["tasks", app], { tab: "jobs", ...filter, ...list })} aria-current=${isCurrent(list) ? "true" : undefined}>
      ${capitalized(name)}${list.state && counted && html` <b>${counted.textOf(name)}</b>`}
    </a>`)}</nav>`;
}

function outcomeOf(job) {
  if (job.state === "done") return html`<${Preview} value=${asJson(job.result)} />`;
  if (job.state === "running" && job.progress) return progressOf(job.progress);
  if (job.waits_for === "order") return "Waiting for its order";
  if (job.is_waiting) return job.step === null ? "Waiting for batch" : html`In step <bdi>${job.step}</bdi>`;
  const error = job.errors.at(-1);
  return error && html`<${Preview} value=${`${error.type}: ${error.message}`} />`;
}

export const progressOf = ({ done, of, note }) => [of === null ? count(done) : `${count(done)} of ${count(of)}`, note].filter(Boolean).join(", ");

export function Jobs({ app, tasks, queues }) {
  const [query] = useQuery();
  const allowed = useMayChange(app)(query.queue);
  const state = Object.hasOwn(ACTIONS, query.state) ? query.state : "";
  const waiting = state === "scheduled" && ["true", "false"].includes(query.waiting) ? query.waiting : undefined;
  const kind = { true: "waiting", false: "delayed" }[waiting] ?? state;
  const { task, queue, failure, field, "jobs.q": text } = query;
  const [path, chosen] = [url`/v1/apps/${app}`, { state, waiting, task, queue, failure, field }];
  const which = [task && `for task ${task}`, queue && `in queue ${queue}`, failure && "with this failure", field && `with argument ${field}`, text && `that contain “${text}”`].filter(Boolean);
  const buttons = (job) => html`<span class="actions upright"><${RetryJobNow} app=${app} job=${job} small /><${JobActions} app=${app} job=${job} small /></span>`;
  const columns = [
    { label: "Job", cell: (job) => html`<div class="cause key"><a class="wraps" href=${href(["tasks", app, job.id])}>${job.task}</a><code class="clamp">${job.id}</code></div>` },
    { label: "State", cell: (job) => html`<${State} state=${stateOf(job)} />` },
    { label: "Arguments", wide: true, cell: (job) => html`<div class="lines"><${Preview} value=${asJson(job.arguments)} /></div>` },
    { label: "Outcome", wide: true, cell: (job) => html`<div class="lines">${outcomeOf(job)}</div>` },
    { label: "Attempts", number: true, cell: (job) => count(job.attempts) },
    { label: "Time", cell: (job) => html`<${Time} at=${job.finished_at ?? job.due_at ?? job.enqueued_at} />` },
    allowed && state !== "done" && { label: "", cell: buttons },
  ].filter(Boolean);
  const options = (all, names, wanted) => [["", all], ...[...new Set([...names, wanted].filter(Boolean))].map((name) => [name, name])];
  const tools = html`
    <${Filter} name="field" type="text" label="Argument" placeholder="Argument: order.id=7" />
    <${Choice} name="task" label="Task" options=${options("All tasks", tasks, task)} />
    <${Choice} name="queue" label="Queue" options=${options("All queues", queues, queue)} />
    ${(state === "retrying" ? ["retry", "cancel"] : ACTIONS[state] ?? []).map((action) => html`<${Bulk} key=${action} path=${path} filter=${{ ...chosen, text }} action=${action} noun="job"
      allowed=${allowed} label=${`${capitalized(action)} ${which.length ? "matching" : "all"}`} which=${[`All ${kind} jobs`, ...which].join(" ") + "."} />`)}`;
  return html`
    <${States} app=${app} state=${state} waiting=${waiting} filter=${{ task, queue, failure, field, "jobs.q": text }} />
    ${failure && html`<${Notice} tone="info">Filtered to one failure type. <a href=${href(["tasks", app], { tab: "jobs", ...chosen, failure: undefined, "jobs.q": text })}>Show all</a><//>`}
    <${PagedList} name="jobs" path=${`${path}/search`} query=${chosen} items="jobs" filter="text" columns=${columns} download=${{ file: `${app}-jobs`, fields: FIELDS }}
      rowKey=${(job) => job.id} tools=${tools} isFiltered=${which.length > 0} empty=${state ? `No ${kind} jobs.` : "There are no jobs."} />`;
}
