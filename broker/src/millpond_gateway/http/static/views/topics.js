// The list of topics, and the dialog that creates one.
import { about, Action, api, atLeast, Badge, bytes, Choice, compact, count, Dialog, Field, go, href, html, Page, PagedList, useQuery, useRights, useState } from "../frame/index.js";
import { useParsed } from "./topic-settings.js";

const COLUMNS = [
  { label: "Topic", wide: true, cell: ({ name }) => html`<a href=${href(["topics", name])} title=${name}>${name}</a>` },
  {
    label: "Notes",
    cell: (topic) => [
      topic.offline > 0 && html`<${Badge} tone="bad">${count(topic.offline)} offline<//>`,
      topic.under_replicated > 0 && html`<${Badge} tone="warn">${count(topic.under_replicated)} out of sync<//>`,
      topic.cleanup_policy !== "delete" && html`<${Badge}>compacted<//>`,
    ],
  },
  { label: "Partitions", number: true, cell: (topic) => count(topic.partitions) },
  { label: "Replicas", number: true, cell: (topic) => count(topic.replicas) },
  { label: "Messages", number: true, cell: (topic) => about(topic, topic.messages) },
  { label: "Size", number: true, cell: (topic) => atLeast(topic, topic.size_bytes, bytes) },
  { label: "Written/s", number: true, cell: (topic) => atLeast(topic, topic.records_in, compact) },
];

function NewTopic({ close }) {
  const [retention, setRetention] = useState("");
  const parsed = useParsed("retention_ms", retention);
  async function submit({ name, partitions, replicas, cleanup }) {
    const config = { cleanup_policy: cleanup, ...(retention && { retention_ms: parsed.value }) };
    await api("POST", "/v1/topics", { body: { name, partitions: Number(partitions), replicas: replicas ? Number(replicas) : null, config } });
    go(href(["topics", name]));
  }
  return html`
    <${Dialog} title="Create a topic" label="Create" close=${close} submit=${submit} disabled=${retention && !parsed.isValid} done="Topic created.">
      <${Field} label="Name" name="name" required />
      <div class="fields">
        <${Field} label="Partitions" name="partitions" type="number" min="1" initial="3" required />
        <${Field} label="Replicas" name="replicas" type="number" min="1" placeholder="default" />
        <${Field} label="Retention" placeholder="default" value=${retention} onInput=${(event) => setRetention(event.target.value)}
          hint=${parsed.hint || "Such as 30d or 12h."} />
      </div>
      <${Field} label="Cleanup policy" name="cleanup" hint="Other settings can be changed once the topic exists."
        options=${[["delete", "Delete old messages"], ["compact", "Keep the latest message per key"], ["both", "Both"]]} />
    <//>`;
}

export function Topics() {
  const [{ all, sort }] = useQuery();
  const may = useRights();
  const create = html`<${Action} label="Create a topic" primary allowed=${may("administer", "topic")} dialog=${(close) => html`<${NewTopic} close=${close} />`} />`;
  const tools = html`
    <${Choice} name="all" label="Topic type" options=${[["", "Main topics"], ["true", "Include dead-letter and internal"]]} />
    <${Choice} name="sort" label="Sort order" options=${[["", "By name"], ["size", "Largest first"]]} />`;
  return html`
    <${Page} title="Topics" actions=${create}>
      <${PagedList} name="topics" path="/v1/summaries/topics" query=${{ all, sort }} items="topics" columns=${COLUMNS}
        rowKey=${(topic) => topic.name} tools=${tools} empty=${all ? "There are no topics yet." : "There are no main topics yet."} />
    <//>`;
}
