// All apps of millpond.tasks.
import { api, atLeast, count, Field, go, href, html, Notice, Page, PagedList, steps, url, useState } from "../frame/index.js";
import { countColumns } from "./queues.js";

const APPS_AT_ONCE = 10;

const COLUMNS = [
  { label: "App", wide: true, cell: (row) => html`<a href=${href(["tasks", row.app])}>${row.app}</a>` },
  { label: "Queues", number: true, cell: (row) => count(row.queues) },
  ...countColumns(),
  { label: "Scheduled", number: true, cell: (row) => atLeast(row, row.scheduled) },
];

// Asks each app that the user may see. An app that cannot be asked is not taken to lack the job.
async function search(id) {
  const [apps, unasked] = [[], []];
  const ask = (app) => api("GET", url`/v1/apps/${app}/jobs/${id}`).then(
    () => apps.push(app),
    (error) => error.status === 404 || unasked.push(`${app}: ${error.message}`),
  );
  for await (const page of steps("GET", "/v1/apps", { query: { limit: APPS_AT_ONCE } })) await Promise.all(page.apps.map(ask));
  return { id, apps: apps.sort(), unasked };
}

function FindJob() {
  const [found, setFound] = useState(null);
  async function onSubmit(event) {
    event.preventDefault();
    const id = new FormData(event.target).get("id").trim();
    setFound(null);
    const result = await search(id).catch((error) => ({ id, apps: [], unasked: [error.message] }));
    if (result.apps.length === 1 && event.target.isConnected) go(href(["tasks", result.apps[0], id]));
    else setFound(result);
  }
  return html`
    <form class="fields search" role="search" onSubmit=${onSubmit}>
      <${Field} label="Find a job in any app" name="id" placeholder="Job ID" required pattern=".*\\S.*" />
      <button>Find</button>
    </form>
    ${found && html`<${Notice} tone=${found.unasked.length ? "warn" : "info"}>
      ${found.apps.length
        ? html`Found in multiple apps:${found.apps.map((app) => html` <a href=${href(["tasks", app, found.id])}>${app}</a>`)}.`
        : `Job ${found.id} was not found. Finished jobs are retained for a limited time.`}
      ${found.unasked.length > 0 && ` Not searched: ${found.unasked.join("; ")}`}
    <//>`}`;
}

export function Apps() {
  return html`<${Page} title="Tasks">
    <${FindJob} />
    <${PagedList} name="apps" path="/v1/summaries/apps" items="apps" columns=${COLUMNS} rowKey=${(row) => row.app}
      empty="No app has enqueued a job or started a worker yet." />
  <//>`;
}
