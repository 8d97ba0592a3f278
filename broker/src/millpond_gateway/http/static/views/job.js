// One job: why it failed, its arguments and result, its attempts, and its trace.
import { Card, Code, count, duration, Facts, href, html, Loaded, Meter, Page, Time, url, useData, Value } from "../frame/index.js";
import { Bulk } from "./bulk.js";
import { JobActions, progressOf, useMayChange } from "./jobs.js";
import { State } from "./states.js";
import { Trace } from "./trace.js";

const summaryOf = (error) => `${error.type}: ${error.message}`;
const exactly = (at) => at && html`<${Time} at=${at} exact />`;

function Attempt({ error, isOpen }) {
  return html`<details class="attempt" open=${isOpen}>
    <summary>
      <strong class="clamp">${summaryOf(error)}</strong>
      <span class="quiet">Attempt ${error.attempt}, <${Time} at=${error.at} />${error.worker && `, on ${error.worker}`}</span>
    </summary>
    <${Code} text=${error.traceback || summaryOf(error)} label=${`Traceback of attempt ${error.attempt}`} />
  </details>`;
}

function factsOf(app, job) {
  const { progress } = job;
  const jobs = (filter) => href(["tasks", app], { tab: "jobs", ...filter });
  return [
    ["Id", html`<code>${job.id}</code>`],
    ["Task", html`<a href=${jobs({ task: job.task })}>${job.task}</a>`],
    ["Queue", html`<a href=${jobs({ queue: job.queue })}>${job.queue}</a>`],
    ["Priority", job.priority],
    ["Attempts", count(job.attempts)],
    ["Progress", progress && html`${progressOf(progress)} ${progress.of > 0 && html`<${Meter} value=${progress.done / progress.of} label="Progress" />`}`],
    ["Enqueued", exactly(job.enqueued_at)],
    ["Due", exactly(job.due_at)],
    ["Finished", exactly(job.finished_at)],
    ["Ran for", job.started_at && job.finished_at && duration((job.finished_at - job.started_at) / 1000)],
    ["Worker", job.worker || null],
    ["Continued by", job.batch && html`<a href=${href(["tasks", app, job.batch])}>${job.batch}</a>`],
  ];
}

function Details({ app, job }) {
  const messageId = useData(url`/v1/apps/${app}/jobs/${job.id}/message`).data?.id;
  const alike = href(["tasks", app], { tab: "jobs", state: "failed", failure: job.failure });
  return html`
    ${job.errors.length > 0 && html`<${Card} title=${job.state === "failed" ? "Why it failed" : "Failed attempts"}
      actions=${job.state === "failed" && html`<a href=${alike}>Show all like it</a>`}>
      ${job.errors.toReversed().map((error, at) => html`<${Attempt} key=${`${error.attempt} ${error.at}`} error=${error} isOpen=${at === 0 && job.state !== "done"} />`)}
    <//>`}
    <div class="columns">
      <${Card} title="Arguments"><${Value} value=${job.arguments} label="Arguments" /><//>
      ${job.state === "done" && html`<${Card} title="Result"><${Value} value=${job.result} label="Result" /><//>`}
      <${Card} title="Details"><${Facts} items=${factsOf(app, job)} /><//>
    </div>
    ${messageId && html`<${Trace} id=${messageId} />`}`;
}

export function Job({ app, id }) {
  const result = useData(url`/v1/apps/${app}/jobs/${id}`);
  const mayChange = useMayChange(app);
  const job = result.data;
  const actions = job && html`
    ${job.state === "failed" && job.failure && html`<${Bulk} path=${url`/v1/apps/${app}`} filter=${{ state: "failed", failure: job.failure }}
      action="retry" noun="job" label="Retry all like it" which=${[job.errors.at(-1)?.type, job.place].filter(Boolean).join(" at ")}
      allowed=${mayChange(job.queue)} primary />`}
    <${JobActions} app=${app} job=${job} />`;
  return html`<${Page} title=${job?.task ?? id} trail=${[["Tasks", href(["tasks"])], [app, href(["tasks", app])]]}
    badges=${job && html`<${State} state=${job.state} />`} actions=${actions}>
    <${Loaded} of=${result}>${(found) => html`<${Details} app=${app} job=${found} />`}<//>
  <//>`;
}
