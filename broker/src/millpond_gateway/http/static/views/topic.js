// One topic: its size, its messages, its partitions, its readers and its settings.
import {
  about, Action, api, atLeast, bytes, Card, count, Dialog, Field, go, href, html, Incomplete, List, Loaded, mayPass, Notice, Page, PagedList, plural, Stats,
  Tabs, url, useData, useRights, useTab, wholeList,
} from "../frame/index.js";
import { AskForKeyToErase } from "./erase.js";
import { GROUP_COLUMNS } from "./groups.js";
import { History } from "./history.js";
import { Messages } from "./messages.js";
import { Partitions } from "./partitions.js";
import { QUEUE_COLUMNS } from "./queues.js";
import { Send } from "./send.js";
import { Settings } from "./topic-settings.js";

const withPriorities = (topic) =>
  Object.entries({ [topic.name]: topic.partitions, ...topic.priority_partitions }).flatMap(([name, partitions]) => partitions.map((each) => ({ ...each, topic: name })));
const sum = (rows, of) => rows.reduce((total, row) => total + (of(row) ?? 0), 0);
const certaintyOf = (partitions) => ({ complete: partitions.every((each) => each.messages !== null), is_estimate: partitions.some((each) => each.is_estimate) });
const messagesIn = (partitions) => sum(partitions, (each) => each.messages);
const sizeOf = (partitions) => atLeast(certaintyOf(partitions), sum(partitions, (each) => each.size_bytes), bytes);
const numbers = (label, of, format = count) => ({ label, number: true, cell: (partition) => format(of(partition)), sort: of });

function Storage({ topic }) {
  const nameOf = (row) => `Partition ${row.partition}${row.topic === topic.name ? "" : ` of ${row.topic}`}`;
  const columns = [
    { label: "Partition", wide: true, sort: nameOf, cell: (row) => html`<a href=${href(["topics", row.topic], { partition: row.partition })}>${nameOf(row)}</a>` },
    numbers("First offset", (partition) => partition.log_start),
    numbers("Next offset", (partition) => partition.high_watermark),
    { ...numbers("Messages", (partition) => partition.messages), cell: (partition) => about(partition, partition.messages) },
    numbers("Size", (partition) => partition.size_bytes, bytes),
  ];
  return html`<${List} name="partitions" rows=${withPriorities(topic)} columns=${columns} rowKey=${nameOf} text=${nameOf} />`;
}

const Readers = ({ topic }) => html`
  <${Card} title="Consumer groups">
    <${PagedList} name="groups" path="/v1/summaries/groups" query=${{ topic }} items="groups" columns=${GROUP_COLUMNS}
      rowKey=${(row) => row.group} empty="No consumer group reads this topic." />
  <//>
  <${Card} title="Work queues">
    <${PagedList} name="queues" path="/v1/summaries/queues" query=${{ topic }} items="queues" columns=${QUEUE_COLUMNS}
      rowKey=${(row) => row.group} empty="No work queue reads this topic." />
  <//>`;

function AddPartitions({ topic, close }) {
  const now = topic.partitions.length;
  const submit = ({ partitions, reorder }) => api("PATCH", url`/v1/topics/${topic.name}`, { body: { partitions: Number(partitions), reorder_keys: Boolean(reorder) } }).catch((error) => {
    if (!error.message.includes("--reorder-keys")) throw error;
    if (error.status !== 400) throw new Error("The topic is still being searched for keyed messages. Try again.");
    throw new Error(`${error.message.split(". To give up")[0].replace("--partitions ", "")}. To give up that order, select “Reorder keys”.`);
  });
  return html`
    <${Dialog} title="Add partitions" label="Add" close=${close} submit=${submit} done=${(changed) => `The topic now has ${plural(changed.partitions.length, "partition")}.`}>
      <${Field} label="Total partitions" name="partitions" type="number" min=${now + 1} initial=${2 * now} required hint="Currently ${count(now)}. A multiple keeps the order of each key." />
      <${Field} type="checkbox" name="reorder" label="Reorder keys" hint="Add the partitions even if a key's new messages may then be read before its old ones." />
      <${Notice} tone="warn">Partitions cannot be removed.<//>
    <//>`;
}

// What is deleted with a topic: its companions, such as its priorities and dead letters, and its scheduled messages.
function deletedWith(name, topics) {
  const family = topics.filter((topic) => topic.name === name || topic.owner === name);
  const found = family.filter((topic) => topic.name !== name).map((topic) => `${topic.name} with ${plural(topic.messages, "message")}`);
  const scheduled = sum(family, (topic) => topic.scheduled);
  if (scheduled) found.push(plural(scheduled, "scheduled message"));
  return found.length > 0 && `It also deletes ${found.join(", ")}.`;
}

// A group's lag is that in all its topics.
function usersOf(groups, queues) {
  const lagOf = ({ lag_records: lag, topics }) => (lag ? ` and ${plural(lag, "unread record")}${topics.length > 1 ? ` in ${topics.length} topics` : ""}` : "");
  const backlogOf = ({ ready, leased, waiting }) => plural(ready + leased + waiting, "unfinished message");
  return [
    ...groups.map((each) => `Group ${each.group} has ${plural(each.members, "member")}${lagOf(each)}.`),
    ...queues.map((each) => `Queue ${each.group} has ${plural(each.workers, "worker")} and ${backlogOf(each)}.`),
  ];
}

// Counts anew, since the numbers on the page may be old.
async function askToDelete(name, signal) {
  const partitions = withPriorities(await api("GET", url`/v1/topics/${name}`, { signal }));
  const { complete, is_estimate: isEstimate } = certaintyOf(partitions);
  const messages = `${isEstimate ? "about " : complete ? "" : "at least "}${plural(messagesIn(partitions), "message")}`;
  const list = (items, query) => wholeList(`/v1/summaries/${items}`, items, query, signal);
  const lists = await Promise.all([list("topics", { all: true }), list("groups", { topic: name }), list("queues", { topic: name })]);
  const [topics, groups, queues] = lists.map(({ rows }) => rows);
  const users = usersOf(groups, queues);
  return {
    title: `Delete ${name}?`,
    body: html`
      <p>This deletes <b>${messages}</b> (${sizeOf(partitions)}) in ${plural(partitions.length, "partition")}. ${deletedWith(name, topics)} It cannot be undone.</p>
      ${users.length > 0 && html`<${Notice} tone="warn"><div><b>The topic has consumers.</b>${users.map((text) => html`<p>${text}</p>`)}</div><//>`}
      ${!lists.every((each) => each.complete) && html`<${Incomplete} />`}`,
    label: "Delete topic",
    typed: name,
  };
}

const noteOf = ({ config, priority_partitions: priorities }) =>
  [Object.keys(priorities).length > 0 && "in all priorities", config.cleanup_policy !== "delete" && "before compaction"].filter(Boolean).join(", ");

export function Topic({ topic: name }) {
  const result = useData(url`/v1/topics/${name}`);
  const may = useRights();
  const mayRead = may("view", "topic", name);
  const mayChange = may("administer", "topic", name);
  const tab = useTab(mayRead ? "messages" : "partitions");
  // The description waits for leaders that do not respond, and the partitions must not wait with it.
  const showsPartitions = tab === "partitions" && (!result.error || mayPass(result.error));
  async function remove() {
    await api("DELETE", url`/v1/topics/${name}`);
    go(href(["topics"]), { replace: true });
  }
  const actions = result.data && html`
    <${Action} label="Send a message" primary allowed=${may("write", "topic", name)} dialog=${(close) => html`<${Send} topic=${result.data} close=${close} />`} />
    <${Action} label="Add partitions" allowed=${mayChange} dialog=${(close) => html`<${AddPartitions} topic=${result.data} close=${close} />`} />
    <${Action} label="Erase a key" allowed=${mayChange} dialog=${(close) => html`<${AskForKeyToErase} topic=${name} close=${close} />`} />
    <${Action} label="Delete" danger allowed=${mayChange} confirm=${({ signal }) => askToDelete(name, signal)} run=${remove} done="Topic deleted." />`;
  const tabs = [mayRead && ["messages", "Messages"], ["partitions", "Partitions"], ["storage", "Storage"], ["readers", "Consumers"], ["traffic", "Traffic"], ["settings", "Settings"]];
  return html`
    <${Page} title=${name} trail=${[["Topics", href(["topics"])]]} actions=${actions}>
      <${Loaded} of=${result}>${(topic) => html`
        <${Stats} items=${[
          { label: "Messages", value: about(certaintyOf(withPriorities(topic)), messagesIn(withPriorities(topic))), note: noteOf(topic) },
          { label: "Size", value: sizeOf(withPriorities(topic)) },
          { label: "Partitions", value: count(topic.partitions.length) },
          { label: "Replicas", value: count(topic.replicas), note: `min. in-sync: ${topic.min_insync}` },
        ]} />
        <${Tabs} tabs=${tabs.filter(Boolean)} current=${tab} />
        ${tab === "partitions" ? null
          : tab === "storage" ? html`<${Storage} topic=${topic} />`
          : tab === "readers" ? html`<${Readers} topic=${name} />`
          : tab === "settings" ? html`<${Settings} topic=${topic} mayChange=${mayChange} />`
          : tab === "traffic" ? html`<${History} topic=${name} charts=${["traffic", "bytes", "write"]} />`
          : html`<${Messages} topic=${topic} />`}`}
      <//>
      ${showsPartitions && html`<${Partitions} topic=${name} />`}
    <//>`;
}
