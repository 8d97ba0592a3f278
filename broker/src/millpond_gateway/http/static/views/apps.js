// All apps of millpond.tasks.
import { count, href, html, Page, PagedList } from "../frame/index.js";
import { COUNT_COLUMNS } from "./queues.js";
import { alarming } from "./states.js";

const COLUMNS = [
  { label: "App", wide: true, cell: (row) => html`<a href=${href(["tasks", row.app])}>${row.app}</a>` },
  { label: "Queues", number: true, cell: (row) => count(row.queues) },
  ...COUNT_COLUMNS,
  { label: "Scheduled", number: true, cell: (row) => count(row.scheduled) },
  { label: "Failed", number: true, cell: (row) => alarming(row.dead, count(row.dead)) },
];

export function Apps() {
  return html`<${Page} title="Tasks">
    <${PagedList} name="apps" path="/v1/summaries/apps" items="apps" columns=${COLUMNS} rowKey=${(row) => row.app}
      empty="No app has enqueued a job or started a worker yet." />
  <//>`;
}
