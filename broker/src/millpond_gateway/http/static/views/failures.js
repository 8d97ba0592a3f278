// The failures of a queue or an app, grouped by exception and place.
import { count, html, List, Loaded, Notice, plural, REFRESH_MS, steps, Time, useLoad, useState } from "../frame/index.js";
import { Bulk } from "./bulk.js";
import { addFailures } from "./failure-groups.js";

const STEPS_MAX = 10; // each takes up to a second; the user decides whether to read on

async function load(path, query, stepsMax, signal, show) {
  const groups = new Map();
  let [found, taken] = [null, 0];
  for await (const step of steps("GET", `${path}/failures`, { query, signal })) {
    addFailures(groups, step.failures);
    const rows = [...groups.values()].sort((one, other) => other.count - one.count);
    taken += 1;
    found = { rows, taken, isWhole: !step.next, isCut: Boolean(step.next) && taken === stepsMax };
    if (found.isCut) break;
    show(found);
  }
  return found;
}

const titleOf = (row) => row.exception || row.message || "No reason given";

function Cause({ row, link }) {
  return html`<div class="cause">
    <a class="clamp" href=${link}>${titleOf(row)}</a>
    ${row.exception && html`<span class="clamp">${row.message}</span>`}
    ${row.messages.size > 1 && html`<small>The messages differ. This is the latest.</small>`}
    ${row.place && html`<code class="clamp">${row.place}</code>`}
  </div>`;
}

// `oneHref` gives the address of a group's example, and `allHref` that of the list of its members.
export function Failures({ path, filter, noun, allowed, oneHref, allHref, hasTasks }) {
  const [stepsMax, setStepsMax] = useState(STEPS_MAX);
  const every = (found) => (found.taken === 1 ? REFRESH_MS : 0); // a long count is not repeated unasked
  const result = useLoad((signal, show) => load(path, filter, stepsMax, signal, show), [path, stepsMax], { every });
  const buttons = (row) => {
    const common = { path, noun, allowed, small: true, filter: { ...filter, failure: row.failure } };
    return html`<span class="actions">
      <${Bulk} ...${common} action="retry" />
      <${Bulk} ...${common} action="purge" />
    </span>`;
  };
  const columns = [
    { label: "Failure", wide: true, cell: (row) => html`<${Cause} row=${row} link=${oneHref(row.example)} />`, sort: titleOf },
    hasTasks && { label: "Task", cell: (row) => row.task, sort: (row) => row.task },
    { label: "Count", number: true, cell: (row) => html`<a href=${allHref(row.failure)}>${count(row.count)}</a>`, sort: (row) => row.count },
    { label: "Last", cell: (row) => html`<${Time} at=${row.last} />`, sort: (row) => row.last },
    allowed && { label: "", cell: buttons },
  ].filter(Boolean);
  return html`<${Loaded} of=${result}>${({ rows, isWhole, isCut }) => html`
    ${!isWhole && html`<${Notice} tone="info">
      Showing the latest ${plural(rows.reduce((sum, row) => sum + row.count, 0), noun)}.${" "}
      ${isCut ? html`<button type="button" class="small" onClick=${() => setStepsMax(Infinity)}>Count all</button>` : "Still counting…"}
    <//>`}
    <${List} name="failures" rows=${rows} columns=${columns} rowKey=${(row) => row.failure}
      text=${(row) => [row.exception, row.message, ...row.messages.keys(), row.place, row.task].join(" ")} empty=${isWhole ? "No permanent failures." : "No results yet."} />
  `}<//>`;
}
