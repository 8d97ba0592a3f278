// Turns a job and its steps into bars, and lays out their time axis. Times are milliseconds since 1970.
//
// A bar is {kind, start, end, text}. Its kind is a key of LEGEND.

export const LEGEND = {
  idle: "Not running",
  running: "In progress",
  done: "Done",
  failed: "Failed or timed out",
  cancelled: "Cancelled or expired",
  retry: "Between attempts",
  sleep: "Sleeping",
  signal: "Waiting for a signal",
  message: "Waiting for a message",
  jobs: "Waiting for children",
};

const [SECOND, MINUTE, HOUR, DAY] = [1000, 60_000, 3_600_000, 86_400_000];
const TICKS_MAX = 6;
const LABELLED_SHARE = 0.86; // a label further along the axis has no room on a phone
// Up to TICKS_MAX times each of these is a round number.
const TICK_DISTANCES = [
  ...[1, 2, 5, 10, 20, 50, 100, 200, 500],
  ...[1, 2, 5, 10, 30].map((count) => count * SECOND),
  ...[1, 2, 5, 10, 30].map((count) => count * MINUTE),
  ...[1, 2, 4, 12].map((count) => count * HOUR),
  ...[1, 2, 5, 10, 20, 50, 100, 200, 500, 1000].map((count) => count * DAY),
];
// How much of the axis the time before a job's first activity may take, relative to the rest. Without this
// bound, a long delay or the earlier runs of a continued job would leave no room for the steps.
const LEAD_MAX = 0.25;

// The clocks of different machines may put an end before its start.
const bar = (kind, start, end, text = LEGEND[kind]) => ({ kind, start, end: Math.max(start, end), text });

const earliest = (times) => times.reduce((least, time) => Math.min(least, time), Infinity);
const latest = (times) => times.reduce((most, time) => Math.max(most, time), -Infinity);

export const spanOf = (bars) => ({ start: earliest(bars.map((each) => each.start)), end: latest(bars.map((each) => each.end)) });

// When the steps and their tries began. A signal that no step has asked for says nothing about the job's work.
const stepStarts = (job) =>
  job.steps.filter((step) => step.state !== "received").flatMap((step) => [step, ...step.failed_tries].map((each) => each.started_at));

// The job's end, or else the present. The browser's clock may be behind.
export function endOf(job) {
  const known = [job.enqueued_at, job.started_at, ...job.errors.map((error) => error.at), ...job.steps.map((step) => step.finished_at ?? step.started_at)];
  return job.finished_at ?? Math.max(Date.now(), latest(known));
}

function kindOfLastAttempt(job) {
  if (job.state === "expired") return "cancelled";
  return ["done", "failed", "cancelled"].includes(job.state) ? job.state : "running";
}

// The attempts of a job, and the times before and between them. An attempt with waits has several passes, and
// its `started_at` is that of the last one. So it begins with the first step after the attempt before it.
export function barsOfJob(job) {
  const bars = [];
  const starts = stepStarts(job);
  const end = endOf(job);
  let since = job.enqueued_at;
  const pauseUntil = (time) => bars.push(bar(bars.length ? "retry" : "idle", since, time));
  const firstSince = (times) => earliest(times.filter((time) => time !== null && (bars.length === 0 || time > since)));

  for (const error of job.errors) {
    const start = Math.min(firstSince([error.started_at, ...starts]), error.at);
    pauseUntil(start);
    bars.push(bar("failed", start, error.at, `Attempt ${error.attempt} failed: ${error.type}: ${error.message}`));
    since = error.at;
  }
  if (job.state === "failed" && job.errors.length > 0) return bars;

  const known = firstSince([job.started_at, ...starts]);
  const hasUnknownStart = known === Infinity && job.step !== null; // it is in a step, so it has begun
  const start = hasUnknownStart ? since : Math.min(known, end);
  pauseUntil(start);
  const hasLastAttempt = start < end || job.finished_at !== null || job.state === "running";
  if (hasLastAttempt) bars.push(bar(kindOfLastAttempt(job), start, end));
  return bars;
}

// The tries of a function with the times between them, or a wait with a mark at its end if that was no success.
// `until` ends a step that has no outcome.
export function barsOfStep(step, until) {
  const end = step.finished_at ?? until;
  const isWaiting = step.state === "waiting";
  const outcome = { running: "running", cancelled: "cancelled", failed: "failed", timed_out: "failed" }[step.state] ?? "done";
  const text = step.state === "timed_out" ? "Timed out" : step.error ?? undefined;
  if (step.kind !== "step") {
    const wait = bar(Object.hasOwn(LEGEND, step.kind) ? step.kind : "idle", step.started_at, end);
    return outcome === "done" ? [wait] : [wait, bar(outcome, end, end, text)];
  }
  const tries = step.failed_tries.flatMap((each, index) => {
    const next = step.failed_tries[index + 1]?.started_at ?? (isWaiting ? end : step.started_at);
    return [bar("failed", each.started_at, each.finished_at, each.error), bar("retry", each.finished_at, next)];
  });
  if (!isWaiting) return [...tries, bar(outcome, step.started_at, end, text)];
  return tries.length > 0 ? tries : [bar("retry", step.started_at, end)];
}

// The span that shows a whole run, given the job's own bars.
export function spanOfRun(bars) {
  const { start, end } = spanOf(bars);
  const active = bars[0].end;
  return { start: active < end ? Math.max(start, active - Math.ceil(LEAD_MAX * (end - active))) : start, end };
}

// `share(time)` is from 0 to 1 within the span. `ticks` are milliseconds after its start.
export function axisOf({ start, end }) {
  const length = Math.max(1, end - start);
  const distance = TICK_DISTANCES.find((each) => length / each <= TICKS_MAX) ?? length / TICKS_MAX;
  const ticks = Array.from({ length: Math.ceil((LABELLED_SHARE * length) / distance) }, (_, index) => index * distance);
  return { start, end: start + length, length, distance, ticks, share: (time) => Math.min(1, Math.max(0, (time - start) / length)) };
}
