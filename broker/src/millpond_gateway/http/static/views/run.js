// A job's run as bars on one time axis. The children of a step open in place, and so do their steps.
//
// A job or step shows its last ten failures and its latest attempt. After `continue_as`, only the latest run
// has bars. Until a child is opened, its bar may show only its last pass. Once a step's first child has
// expired, its other children are not listed either.
import { Card, count, duration, href, html, Icon, Loaded, plural, Preview, REFRESH_MS, Time, url, useData, useEffect, useState } from "../frame/index.js";
import { axisOf, barsOfJob, barsOfStep, endOf, LEGEND, spanOf, spanOfRun } from "./run-bars.js";
import { stateOf } from "./states.js";

// A job can have thousands of steps, and a step a million children. Both come in pages.
const STEP_ROWS = 50;
const CHILD_ROWS = 20;
const INDENT_LEVELS_MAX = 6;
const TEXT_CHARACTERS_MAX = 200;

const percent = (share) => `${100 * share}%`;
export const lengthOf = ({ start, end }) => duration((end - start) / 1000);
const describe = (bar) => `${bar.text.slice(0, TEXT_CHARACTERS_MAX)} (${lengthOf(bar)})`;
const indent = (depth) => ({ "--depth": String(Math.min(depth, INDENT_LEVELS_MAX)) });

function Track({ axis, bars }) {
  const isShown = (bar) => bar.end >= axis.start && bar.start <= axis.end;
  const isEmptyPause = (bar) => bar.start === bar.end && ["idle", "retry"].includes(bar.kind);
  const place = (bar) => ({ left: percent(axis.share(bar.start)), width: percent(axis.share(bar.end) - axis.share(bar.start)) });
  const real = bars.filter((bar) => !isEmptyPause(bar));
  return html`<div class="run-track" role="img" aria-label=${real.map(describe).join("; ") || LEGEND.idle}>
    ${real.filter(isShown).map((bar) => html`<span class="bar bar-${bar.kind}" style=${place(bar)} title=${describe(bar)}></span>`)}
  </div>`;
}

// `view` is what all rows share: {app, axis, zoomTo}. A row with `toggle` can open.
function Row({ view, depth, name, to, detail, state, bars, toggle, isOpen }) {
  const span = spanOf(bars);
  return html`<div class="run-row">
    <div class="run-name" style=${indent(depth)}>
      <span class="unfold">${toggle && html`
        <button type="button" class="plain" aria-label="Open ${name}" aria-expanded=${isOpen} onClick=${toggle}><${Icon} name="unfold" /></button>`}</span>
      <${to ? "a" : "span"} class="clamp" href=${to} title=${name}>${name}<//>
      ${detail && html`<small class="clamp">${detail}</small>`}
    </div>
    <${Track} axis=${view.axis} bars=${bars} />
    <small class="run-state">${state}</small>
    <button type="button" class="plain run-length" title="Zoom in" aria-label="${lengthOf(span)}, zoom to ${name}"
      onClick=${() => view.zoomTo(span)}>${lengthOf(span)}</button>
  </div>`;
}

const Note = ({ depth, children }) => html`<div class="run-note" style=${indent(depth)}>${children}</div>`;

// The buttons stay at the ends, so that they keep the focus.
const Turn = ({ move, children }) => html`<button type="button" class="small" aria-disabled=${!move} onClick=${() => move && move()}>${children}</button>`;

function stateOfStep(job, step) {
  if (step.state === "waiting" && job.finished_at) return "unfinished";
  return step.state.replace("_", " ");
}

function Step({ view, depth, job, step, bars }) {
  const [isOpen, setOpen] = useState(false);
  const failures = step.failed_tries.length;
  const detail = failures > 0 ? plural(failures, "failed attempt", "failed attempts") : step.channel && `on ${step.channel}`;
  return html`
    <${Row} view=${view} depth=${depth} name=${step.name} detail=${detail} state=${stateOfStep(job, step)} bars=${bars}
      isOpen=${isOpen} toggle=${step.batch && (() => setOpen(!isOpen))} />
    ${isOpen && step.batch && html`<${Children} key=${step.batch} view=${view} depth=${depth + 1} batch=${step.batch} />`}`;
}

// It begins with the last steps, and follows new ones until the user turns the page.
function Steps({ view, depth, job }) {
  const [chosen, choose] = useState(null);
  const last = Math.max(0, job.steps.length - STEP_ROWS);
  const first = Math.min(chosen ?? last, last);
  const end = endOf(job);
  const shown = job.steps.slice(first, first + STEP_ROWS).map((step) => ({ step, bars: barsOfStep(step, end) }));
  const turnTo = (index) => index !== first && (() => choose(index < last ? index : null));
  return html`
    ${last > 0 && html`<${Note} depth=${depth}>
      <span>Steps ${count(first + 1)}–${count(first + shown.length)} of ${count(job.steps.length)}</span>
      <${Turn} move=${turnTo(0)}>First<//>
      <${Turn} move=${turnTo(Math.max(0, first - STEP_ROWS))}>Earlier<//>
      <${Turn} move=${turnTo(Math.min(last, first + STEP_ROWS))}>Later<//>
      <${Turn} move=${turnTo(last)}>Last<//>
      <${Turn} move=${() => view.zoomTo(spanOf(shown.flatMap((each) => each.bars)))}>Zoom to these steps<//>
    <//>`}
    ${shown.map(({ step, bars }) => html`<${Step} key=${step.name} view=${view} depth=${depth} job=${job} step=${step} bars=${bars} />`)}`;
}

// A list of jobs has no steps, so a child is read when it opens, and again when the list shows a change.
function Child({ view, depth, listed }) {
  const [isOpen, setOpen] = useState(false);
  const path = isOpen ? url`/v1/apps/${view.app}/jobs/${listed.id}` : null;
  const result = useData(path, {}, { every: listed.finished_at || !isOpen ? 0 : REFRESH_MS });
  const job = result.data ?? listed;
  const isOutdated = job.finished_at !== listed.finished_at;
  useEffect(() => void (isOutdated && result.reload()), [isOutdated, listed]);
  const steps = (found) => {
    if (found?.steps.length) return html`<${Steps} view=${view} depth=${depth + 1} job=${found} />`;
    return html`<${Note} depth=${depth + 1}>No steps.<//>`;
  };
  return html`
    <${Row} view=${view} depth=${depth} name=${job.task} to=${href(["tasks", view.app, job.id])} detail=${html`<${Preview} value=${job.arguments} />`}
      state=${stateOf(job)} bars=${barsOfJob(job)} isOpen=${isOpen} toggle=${() => setOpen(!isOpen)} />
    ${isOpen && html`<${Loaded} of=${result}>${steps}<//>`}`;
}

function Children({ view, depth, batch }) {
  const [cursors, setCursors] = useState([]); // of the pages up to this one: cursors only lead forward
  const result = useData(url`/v1/apps/${view.app}/batches/${batch}/jobs`, { limit: CHILD_ROWS, after: cursors.at(-1) });
  if (result.error?.code === "UNKNOWN_JOB") {
    return html`<${Note} depth=${depth}>No child jobs, or they are no longer retained. <${Turn} move=${result.reload}>Refresh<//><//>`;
  }
  return html`<${Loaded} of=${result}>${({ jobs, total, next }) => html`
    ${(jobs.length < total) && html`<${Note} depth=${depth}>
      <span>${count(jobs.length)} of ${plural(total, "child", "children")}, page ${count(cursors.length + 1)}</span>
      <${Turn} move=${cursors.length > 0 && (() => setCursors(cursors.slice(0, -1)))}>Previous children<//>
      <${Turn} move=${next && (() => setCursors([...cursors, next]))}>Next children<//>
    <//>`}
    ${jobs.map((job) => html`<${Child} key=${job.id} view=${view} depth=${depth} listed=${job} />`)}`}<//>`;
}

const Axis = ({ axis }) => html`<div class="run-row run-axis">
  <small class="run-name"><span>From <${Time} at=${axis.start} exact /></span></small>
  <div class="run-ticks" aria-hidden="true">${axis.ticks.map((tick) => html`
    <small style=${{ left: percent(tick / axis.length) }}>${duration(tick / 1000)}</small>`)}</div>
</div>`;

const Legend = () => html`<ul class="run-legend" aria-label="Legend">
  ${Object.entries(LEGEND).map(([kind, text]) => html`<li><span class="bar bar-${kind}"></span>${text}</li>`)}
</ul>`;

export function Run({ app, job }) {
  const [zoom, zoomTo] = useState(null);
  const bars = barsOfJob(job);
  const axis = axisOf(zoom ?? spanOfRun(bars));
  const view = { app, axis, zoomTo };
  const actions = zoom && html`<button type="button" class="small" onClick=${() => zoomTo(null)}>Reset zoom</button>`;
  return html`<${Card} title="Run" actions=${actions}>
    <div class="run" role="group" aria-label="Run" style=${{ "--tick": percent(axis.distance / axis.length) }}>
      <${Axis} axis=${axis} />
      <${Row} view=${view} depth=${0} name=${job.task} detail=${job.attempts > 1 && plural(job.attempts, "attempt")} state=${stateOf(job)} bars=${bars} />
      <${Steps} view=${view} depth=${1} job=${job} />
    </div>
    <${Legend} />
  <//>`;
}
