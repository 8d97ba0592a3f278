// Charts of the last hour: of the whole cluster, a topic, a queue or a group.
//
// The wait for a worker lasts from a message's timestamp to its delivery, unless a handler may have begun it
// before. Percentiles come from buckets: they are off by at most a factor of two or a millisecond, and by
// half for waits over ten seconds. A write counts as at most ten seconds, and a wait as at most a day.
import { bytes, Chart, compact, duration, html, Loaded, Notice, plural, useData } from "../frame/index.js";

const milliseconds = (ms) => duration(ms === null || ms === undefined ? null : ms / 1000);

// For each chart its title, its format, and the name, label and tone of each series.
const CHARTS = {
  rates: ["Messages per second", compact, [["records_in", "Written"], ["settled", "Settled"], ["failed", "Failed", "bad"]]],
  behind: ["Backlog", compact, [["backlog", "Queues"], ["lag", "Groups"], ["dead", "Failed", "bad"]]],
  write: ["Write latency", milliseconds, [["write_p50_ms", "Median"], ["write_p99_ms", "p99"]]],
  wait: ["Queue wait time", milliseconds, [["wait_p50_ms", "Median"], ["wait_p99_ms", "p99"]]],
  traffic: ["Messages per second", compact, [["records_in", "Written"]]],
  bytes: ["Bytes per second", bytes, [["bytes_in", "In"], ["bytes_out", "Out"]]],
  work: ["Messages per second", compact, [["settled", "Settled"], ["failed", "Failed", "bad"]]],
  backlog: ["Backlog", compact, [["backlog", "Unsettled"], ["dead", "Dead", "bad"]]],
  lag: ["Lag", compact, [["lag", "Records"]]],
};
const TASK_TONES = ["bad", "fourth", "warn", "second"];
const POINTS_MIN = 5;
const INCOMPLETE = "The charts are missing data from a broker that is not responding.";
const DASHED = "Dashed lines indicate partial data, for example because a broker is down or has restarted.";

// The failed attempts a minute of the tasks that have the most, and of all others together.
function failureLines(failures, hasApps) {
  const nameOf = ({ topic, task }) => (hasApps ? `${task} (${topic.replace(/^tasks\.|\.state$/g, "")})` : task);
  const sum = (tasks) => tasks[0].values.map((value, at) => value && 60 * tasks.reduce((total, task) => total + task.values[at], 0));
  const lines = failures.slice(0, TASK_TONES.length).map((task, at) => ({ label: nameOf(task), tone: TASK_TONES[at], values: sum([task]) }));
  const others = failures.slice(TASK_TONES.length);
  return others.length ? [...lines, { label: plural(others.length, "other task"), tone: "rest", values: sum(others) }] : lines;
}

// With `hasFailures`, a chart of failures by task comes first, if any task has had one.
export function History({ topic, group, charts = [], hasFailures }) {
  return html`
    <${Loaded} of=${useData("/v1/history", { topic, group })}>${({ times, series, complete, partial = [], failures }) => {
      const byTask = hasFailures ? failureLines(failures, !topic) : [];
      if (!charts.length && !byTask.length) return null;
      // Brokers that started within the hour have fewer points, which then get the whole width.
      const firstKnown = times.findIndex((_, at) => Object.values(series).some((values) => values[at] !== null));
      const first = Math.max(0, Math.min(firstKnown, times.length - POINTS_MIN));
      const seconds = times.slice(first).map((ms) => ms / 1000);
      const lacks = complete ? partial.includes(true) && DASHED : INCOMPLETE;
      return html`
        ${lacks && html`<${Notice} tone=${complete ? "info" : "warn"}>${lacks}<//>`}
        ${byTask.length > 0 && html`
          <${Chart} title="Failed attempts per minute, by task" times=${seconds} partial=${partial.slice(first)}
            series=${byTask.map((line) => ({ ...line, values: line.values.slice(first) }))} />`}
        ${charts.length > 0 && html`<div class="charts">
          ${charts.map((name) => CHARTS[name]).map(([title, format, lines]) => html`
            <${Chart} key=${title} title=${title} format=${format} times=${seconds} partial=${partial.slice(first)}
              series=${lines.map(([name, label, tone]) => ({ label, tone, values: series[name].slice(first) }))} />`)}
        </div>`}`;
    }}<//>`;
}
