// One job: why it waits or has failed, its output, its run, its arguments and result, its time line, and its trace.
import { asJson, Card, Code, count, duration, Facts, href, html, Loaded, Meter, Notice, Page, Table, Time, url, useData, useState, Value } from "../frame/index.js";
import { Bulk } from "./bulk.js";
import { capitalized, JobActions, progressOf, RetryJobNow, useMayChange } from "./jobs.js";
import { BlockingJob, OrderAction } from "./orders.js";
import { Output } from "./output.js";
import { barsOfJob } from "./run-bars.js";
import { lengthOf, Run } from "./run.js";
import { State, stateOf } from "./states.js";
import { SendToJob, Steps } from "./steps.js";
import { Trace } from "./trace.js";

const EVENTS_MAX = 400; // a job can have thousands of steps
const CHANNELS_MAX = 10;

const summaryOf = (error) => `${error.type}: ${error.message}`;
const exactly = (at) => at && html`<${Time} at=${at} exact />`;

function Attempt({ error, isOpen }) {
  return html`<details class="attempt" open=${isOpen}>
    <summary>
      <strong class="clamp">${summaryOf(error)}</strong>
      <span class="quiet">Attempt ${error.attempt}, <${Time} at=${error.at} />${error.worker && `, on ${error.worker}`}</span>
    </summary>
    <${Code} text=${error.traceback || summaryOf(error)} label=${`Traceback of attempt ${error.attempt}`} />
    ${error.log && html`<p class="quiet">Last log lines</p><${Code} text=${error.log} label=${`Log of attempt ${error.attempt}`} />`}
  </details>`;
}

function unreadOf(job) {
  const channels = Object.entries(job.unread_channels);
  return html`${channels.slice(0, CHANNELS_MAX).map(([name, unread]) => html`<div>${count(unread)} on <bdi>${name}</bdi></div>`)}
    ${channels.length > CHANNELS_MAX && html`<div class="quiet">${count(job.unread_messages)} total</div>`}`;
}

function factsOf(app, job) {
  const { progress } = job;
  const jobs = (filter) => href(["tasks", app], { tab: "jobs", ...filter });
  return [
    ["ID", html`<code>${job.id}</code>`],
    ["Task", html`<a href=${jobs({ task: job.task })}>${job.task}</a>`],
    ["Queue", html`<a href=${jobs({ queue: job.queue })}>${job.queue}</a>`],
    ["Order value", job.order !== null && html`<bdi>${job.order}</bdi>`],
    ["Priority", job.priority],
    ["Attempts", count(job.attempts)],
    ["Unread messages", job.unread_messages > 0 && unreadOf(job)],
    ["Progress", progress && html`${progressOf(progress)} ${progress.of > 0 && html`<${Meter} value=${progress.done / progress.of} label="Progress" />`}`],
    ["Last attempt duration", job.started_at && job.finished_at && lengthOf(barsOfJob(job).at(-1))],
    ["Worker", job.worker || null],
    ["Continued by", job.batch && html`<a href=${href(["tasks", app, job.batch])}>${job.batch}</a>`],
  ];
}

// For what a job waits for: the tone of the sentence, and the tab of its app that helps.
const WAITS = {
  worker: ["bad", "workers", "View workers"],
  release: ["bad", "tasks", "View registered tasks"],
  resume: ["warn", "queues", "View queues"],
  queue: ["warn", "queues", "View queues"],
  turn: ["info", "workers", "View workers"],
};

function Why({ app, job }) {
  const [tone, tab, label] = WAITS[job.waits_for] ?? ["info"];
  return html`<${Notice} tone=${tone}><p><b>${job.finished_at ? "Order paused:" : "Why it is waiting:"}</b> ${job.why} ${tab && html`<a href=${href(["tasks", app], { tab })}>${label}</a>`}</p><//>`;
}

function RunningStep({ job }) {
  const step = job.steps.find((each) => each.name === job.step);
  return html`<${Notice} tone="info"><p><b>Current step:</b> '<bdi>${job.step}</bdi>'${step && html`, started <${Time} at=${step.started_at} />`}.</p><//>`;
}

function Children({ app, job }) {
  const columns = [
    { label: "Child", cell: (child) => html`<a href=${href(["tasks", app, child.id])}>${child.task ?? child.id}</a>` },
    { label: "Called in", cell: (child) => child.called_in },
    { label: "State", cell: (child) => child.state && html`<${State} state=${stateOf({ ...child, is_waiting: child.step !== null })} />` },
    { label: "Reason", wide: true, cell: (child) => child.why },
  ];
  const isPart = job.children.length < job.unfinished_children;
  const title = isPart ? `First ${job.children.length} of ${count(job.unfinished_children)} unfinished child jobs` : "Unfinished child jobs";
  return html`<${Card} title=${title}>
    <${Table} label="Unfinished child jobs" columns=${columns} rows=${job.children} rowKey=${(child) => child.id} />
  <//>`;
}

// An unfinished job also has a step for the present, which tells for how long nothing has happened.
function Timeline({ job }) {
  const now = Math.max(Date.now(), job.started_at ?? job.enqueued_at); // the browser's clock may be behind
  const present = job.finished_at ? [] : [{ at: now, what: job.state === "running" ? "still running" : "still waiting" }];
  const events = [...job.timeline.slice(-EVENTS_MAX), ...present].sort((one, other) => one.at - other.at);
  // Not the time since the event before, which would be taken for the time that a step took.
  const age = (at) => at > job.enqueued_at && `${duration((at - job.enqueued_at) / 1000)} since it was enqueued`;
  return html`<ol class="timeline" aria-label="Timeline">${events.map(({ at, what }) => html`
    <li class=${at > now && !job.finished_at ? "planned" : null}>${exactly(at)} <span>${capitalized(what === "failed for good" ? "failed permanently" : what)} <span class="quiet">${age(at)}</span></span></li>`)}
  </ol>`;
}

function Message({ app, job }) {
  const [isOpen, setOpen] = useState(false);
  const result = useData(isOpen ? url`/v1/apps/${app}/jobs/${job.id}/message` : null);
  return html`<details class="more" onToggle=${(event) => setOpen(event.target.open)}>
    <summary>Message and trace</summary>
    ${isOpen && html`<${Loaded} of=${result}>${(found) => (found?.id ? html`<${Trace} id=${found.id} />` : html`<p class="quiet">The job has no message in its queue.</p>`)}<//>`}
  </details>`;
}

function Details({ app, job }) {
  const alike = href(["tasks", app], { tab: "jobs", state: "failed", failure: job.failure });
  return html`
    ${job.why && html`<${Why} app=${app} job=${job} />`}
    ${job.blocked_by && html`<${BlockingJob} key=${job.blocked_by} app=${app} id=${job.blocked_by} />`}
    ${job.state === "running" && job.step !== null && html`<${RunningStep} job=${job} />`}
    ${job.children.length > 0 && html`<${Children} app=${app} job=${job} />`}
    ${job.errors.length > 0 && html`<${Card} title=${job.state === "failed" ? "Why it failed" : "Failed attempts"}
      actions=${job.state === "failed" && html`<a href=${alike}>Show all similar</a>`}>
      ${job.errors.toReversed().map((error, at) => html`<${Attempt} key=${`${error.attempt} ${error.at}`} error=${error} isOpen=${at === 0 && job.state !== "done"} />`)}
    <//>`}
    <${Output} key=${`output ${job.id}`} app=${app} job=${job} />
    ${(job.steps.length > 0 || job.attempts > 0) && html`<${Run} key=${job.id} app=${app} job=${job} />`}
    ${job.steps.length > 0 && html`<${Steps} app=${app} job=${job} />`}
    <div class="columns">
      <${Card} title="Timeline"><${Timeline} job=${job} /><//>
      <${Card} title="Arguments"><${Value} value=${asJson(job.arguments)} label="Arguments" /><//>
      ${job.state === "done" && html`<${Card} title="Result"><${Value} value=${asJson(job.result)} label="Result" /><//>`}
      <${Card} title="Details"><${Facts} items=${factsOf(app, job)} /><//>
    </div>
    <${Message} app=${app} job=${job} />`;
}

export function Job({ app, id }) {
  const result = useData(url`/v1/apps/${app}/jobs/${id}`);
  const mayChange = useMayChange(app);
  const job = result.data;
  const actions = job && html`
    ${job.state === "failed" && job.failure && html`<${Bulk} path=${url`/v1/apps/${app}`} filter=${{ state: "failed", failure: job.failure }}
      action="retry" noun="job" label="Retry all similar" allowed=${mayChange(job.queue)} primary />`}
    <${RetryJobNow} app=${app} job=${job} primary />
    <${SendToJob} app=${app} job=${job} />
    <${OrderAction} app=${app} job=${job} />
    <${JobActions} app=${app} job=${job} />`;
  return html`<${Page} title=${job?.task ?? id} trail=${[["Tasks", href(["tasks"])], [app, href(["tasks", app])]]}
    badges=${job && html`<${State} state=${stateOf(job)} />`} actions=${actions}>
    <${Loaded} of=${result}>${(found) => html`<${Details} app=${app} job=${found} />`}<//>
  <//>`;
}
