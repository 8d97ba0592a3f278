// A topic's partitions against the brokers, live. Each cell says in words what its color shows.
import { Badge, Card, Choice, count, href, html, PagedList, url, useQuery } from "../frame/index.js";
import { BrokerState, Events, staleNotice } from "./cluster.js";

function replicaOn(broker, { leader, replicas }) {
  const replica = replicas.find((each) => each.broker === broker);
  if (!replica) return null;
  if (broker === leader) return html`<span class="replica leader"><b>Leader</b></span>`;
  const [style, label] = leader === null && (replica.in_sync || replica.eligible) ? ["behind", "Last in sync"]
    : replica.in_sync ? ["follower", "In sync"] : ["behind", "Out of sync"];
  return html`<span class="replica ${style}">${label} <span>lag ${replica.lag === null ? "unknown" : count(replica.lag)}</span></span>`;
}

const columnsOf = (topic) => ({ brokers, partitions }) => [
  {
    label: "Partition",
    cell: ({ partition, leader }) => html`
      <a href=${href(["topics", topic], { partition })}>Partition ${partition}</a> ${leader === null && html`<${Badge} tone="bad">offline<//>`}`,
  },
  { label: "High watermark", number: true, cell: (partition) => count(partition.high_watermark) },
  { label: "ISR", number: true, cell: ({ replicas }) => `${replicas.filter((each) => each.in_sync).length} of ${replicas.length}` },
  ...Object.entries(brokers)
    .filter(([id]) => partitions.some(({ replicas }) => replicas.some((each) => each.broker === Number(id))))
    .map(([id, state]) => ({
      label: `Broker ${id}`,
      note: state !== "running" && html`<${BrokerState} state=${state} />`,
      cell: (partition) => replicaOn(Number(id), partition),
    })),
];

export function Partitions({ topic }) {
  const degraded = useQuery()[0].show === "degraded";
  const choice = html`<${Choice} name="show" label="Show" options=${[["all", "All partitions"], ["degraded", "Under-replicated or offline"]]} />`;
  return html`
    <div class="card replicas">
      <${PagedList} name="partitions" path=${url`/v1/topics/${topic}/partitions`} query=${{ degraded }} items="partitions" isLive
        columns=${columnsOf(topic)} rowKey=${({ partition }) => partition} tools=${choice} notice=${staleNotice} empty="All replicas are in sync." />
    </div>
    <${Card} title="Latest events"><${Events} topic=${topic} limit=${10} /><//>`;
}
