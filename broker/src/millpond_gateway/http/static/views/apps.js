// All apps of millpond.tasks.
import { count, href, html, Page, PagedList } from "../frame/index.js";
import { countColumns } from "./queues.js";

const COLUMNS = [
  { label: "App", wide: true, cell: (row) => html`<a href=${href(["tasks", row.app])}>${row.app}</a>` },
  { label: "Queues", number: true, cell: (row) => count(row.queues) },
  ...countColumns(),
  { label: "Scheduled", number: true, cell: (row) => count(row.scheduled) },
];

export function Apps() {
  return html`<${Page} title="Tasks">
    <${PagedList} name="apps" path="/v1/summaries/apps" items="apps" columns=${COLUMNS} rowKey=${(row) => row.app}
      empty="No app has enqueued a job or started a worker yet." />
  <//>`;
}
