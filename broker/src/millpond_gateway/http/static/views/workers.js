// The workers of one or more queues.
import { api, count, html, List, Loaded, Meter, url, useLoad } from "../frame/index.js";

const COLUMNS = [
  { label: "Worker", wide: true, cell: (row) => row.process || row.client_id || row.id, sort: (row) => row.process || row.client_id },
  { label: "Address", cell: (row) => row.address, sort: (row) => row.address },
  { label: "Holds", number: true, cell: (row) => count(row.leased), sort: (row) => row.leased },
  { label: "Concurrency", number: true, cell: (row) => count(row.concurrency), sort: (row) => row.concurrency },
  { label: "Busy", cell: (row) => html`<${Meter} value=${Math.min(1, row.leased / Math.max(1, row.concurrency))} label="Busy" />` },
];

// Some workers do not name their process, so each queue may have the same ones.
export const countWorkers = (queues) =>
  new Set(queues.flatMap((queue) => queue.processes)).size + Math.max(0, ...queues.map((queue) => queue.workers - queue.processes.length));

// A process is one worker, however many queues it serves. A task with a rate shares the places of its queue.
function merged(members) {
  return [...Map.groupBy(members, (member) => member.process || member.id).values()].map((parts) => {
    const queues = Map.groupBy(parts, (part) => part.queue.split(" ")[0]);
    const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
    const concurrency = sum([...queues.values()].map((same) => Math.max(...same.map((part) => part.concurrency))));
    return { ...parts[0], queue: [...queues.keys()].join(", "), leased: sum(parts.map((part) => part.leased)), concurrency };
  });
}

// `queues` have a topic and a group, and a `name` if a column is to show it.
export function Workers({ queues }) {
  const result = useLoad(async (signal) => {
    const describe = async ({ topic, group, name }) => {
      const { members } = await api("GET", url`/v1/queues/${topic}`, { query: { group }, signal });
      return members.map((member) => ({ ...member, queue: name ?? "" }));
    };
    return merged((await Promise.all(queues.map(describe))).flat());
  }, [queues.map((queue) => queue.topic).join()]);
  const columns = queues[0]?.name ? COLUMNS.toSpliced(1, 0, { label: "Queues", cell: (row) => row.queue, sort: (row) => row.queue }) : COLUMNS;
  return html`<${Loaded} of=${result}>${(rows) => html`
    <${List} name="workers" rows=${rows} columns=${columns} rowKey=${(row) => `${row.queue} ${row.id}`}
      text=${(row) => [row.id, row.process, row.client_id, row.address, row.queue].join(" ")} empty="No workers connected." />
  `}<//>`;
}
