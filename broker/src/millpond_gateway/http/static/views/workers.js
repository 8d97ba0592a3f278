// The workers of one or more queues.
import { api, count, html, List, Loaded, Meter, url, useLoad } from "../frame/index.js";

const COLUMNS = [
  { label: "Worker", wide: true, cell: (row) => row.client_id || row.id, sort: (row) => row.client_id },
  { label: "Address", cell: (row) => row.address, sort: (row) => row.address },
  { label: "Holds", number: true, cell: (row) => count(row.leased), sort: (row) => row.leased },
  { label: "Concurrency", number: true, cell: (row) => count(row.concurrency), sort: (row) => row.concurrency },
  { label: "Busy", cell: (row) => html`<${Meter} value=${Math.min(1, row.leased / Math.max(1, row.concurrency))} label="Busy" />` },
];

// `queues` have a topic and a group, and a `name` if a column is to show it.
export function Workers({ queues }) {
  const result = useLoad(async (signal) => {
    const describe = async ({ topic, group, name }) => {
      const { members } = await api("GET", url`/v1/queues/${topic}`, { query: { group }, signal });
      return members.map((member) => ({ ...member, queue: name ?? "" }));
    };
    return (await Promise.all(queues.map(describe))).flat();
  }, [queues.map((queue) => queue.topic).join()]);
  const columns = queues[0]?.name ? COLUMNS.toSpliced(1, 0, { label: "Queue", cell: (row) => row.queue, sort: (row) => row.queue }) : COLUMNS;
  return html`<${Loaded} of=${result}>${(rows) => html`
    <${List} name="workers" rows=${rows} columns=${columns} rowKey=${(row) => `${row.queue} ${row.id}`}
      text=${(row) => [row.id, row.client_id, row.address, row.queue].join(" ")} empty="No worker is connected." />
  `}<//>`;
}
