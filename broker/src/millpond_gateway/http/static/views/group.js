// One consumer group: its lag in each partition, its members, and the records that it fails on or skips.
import {
  about, Action, api, Badge, count, duration, go, href, html, List, Loaded, Notice, Page, plural, Stats, Tabs, Time, url, useData, useRights, useTab,
} from "../frame/index.js";
import { History } from "./history.js";
import { CHANGE_SECONDS, Reset } from "./reset.js";
import { State } from "./states.js";

const FAILURES_MAX = 5; // an outage of a database fails every partition
const nameOf = ({ topic, partition }) => `${topic}-${partition}`;
const lagOf = (offsets) => offsets.reduce((sum, each) => sum + each.lag_records, 0);
const numeric = (label, field, format = count) => ({ label, number: true, cell: (row) => format(row[field]), sort: (row) => row[field] ?? -1 });
const stuck = (member) => member?.stuck && html`<${Badge} tone="bad">stuck<//>`;
const recordLink = ({ topic, partition }, offset) => href(["topics", topic], { tab: "messages", from: "offset", partition, offset });
const change = (method, path, options) => ({ signal }) => api(method, path, { ...options, signal, seconds: CHANGE_SECONDS });

function Failure({ group, row }) {
  const { topic, partition, failure: { offset, error_type, message, since } } = row;
  const confirm = {
    title: "Skip this record?",
    body: html`<p>The group will leave out offset ${offset} of ${nameOf(row)}, even after a reset. No other record is skipped.</p>`,
    label: "Skip record",
  };
  return html`<${Notice} tone="bad">
    <${Action} label=${`Skip offset ${offset}`} small allowed=${useRights()("administer", "group", group)} confirm=${confirm}
      run=${change("POST", url`/v1/groups/${group}/skips`, { body: { topic, partition, offset } })} done="Record skipped." />
    <p>${nameOf(row)} has been stuck at <a href=${recordLink(row, offset)}>offset ${offset}</a> since <${Time} at=${since} exact />.</p>
    <p class="reason">${error_type}${message && `: ${message}`}</p>
  <//>`;
}

const skipsOf = (found) => found.offsets.flatMap(({ topic, partition, skipped = [] }) => skipped.map((offset) => ({ topic, partition, offset })));

function Skips({ found }) {
  const allowed = useRights()("administer", "group", found.group);
  const columns = [
    { label: "Partition", wide: true, cell: nameOf, sort: nameOf },
    { ...numeric("Offset", "offset"), cell: (row) => html`<a href=${recordLink(row, row.offset)}>${count(row.offset)}</a>` },
    { label: "Actions", cell: (row) => html`<${Action} label="Remove skip" small allowed=${allowed}
      run=${change("DELETE", url`/v1/groups/${found.group}/skips`, { query: row })} done="Skip removed." />` },
  ];
  const keyOf = (row) => `${nameOf(row)} ${row.offset}`;
  return html`<${List} name="skips" rows=${skipsOf(found)} columns=${columns} rowKey=${keyOf} text=${keyOf} empty="The group skips no records." />`;
}

function Partitions({ found }) {
  const owners = new Map(found.members.flatMap((member) => member.partitions.map((each) => [nameOf(each), member])));
  const rows = found.offsets.map((each) => ({ ...each, member: owners.get(nameOf(each)) }));
  const columns = [
    { label: "Topic", wide: true, cell: (row) => html`<a href=${href(["topics", row.topic])}>${row.topic}</a>`, sort: (row) => row.topic },
    numeric("Partition", "partition"),
    { label: "Member", cell: (row) => html`<span class="short">${row.member ? row.member.client_id || row.member.id : "–"}</span> ${stuck(row.member)}` },
    { ...numeric("Committed", "committed"), cell: (row) => (row.committed === null ? "–" : html`<a href=${recordLink(row, row.committed)}>${count(row.committed)}</a>`) },
    numeric("End", "log_end"),
    { ...numeric("Lag in records", "lag_records"), cell: (row) => about(row, row.lag_records) },
    numeric("Lag in time", "lag_seconds", (seconds) => duration(seconds || null)),
  ];
  return html`<${List} name="partitions" rows=${rows} columns=${columns} rowKey=${nameOf}
    text=${(row) => `${nameOf(row)} ${row.member?.client_id ?? ""}`} empty="The group has not consumed any partitions." />`;
}

function Members({ found }) {
  const lags = new Map(found.offsets.map((each) => [nameOf(each), each.lag_records]));
  const rows = found.members.map((member) => ({ ...member, lag: member.partitions.reduce((sum, each) => sum + (lags.get(nameOf(each)) ?? 0), 0) }));
  const columns = [
    { label: "Member", cell: (row) => html`<span class="short">${row.client_id || row.id}</span> ${stuck(row)}`, sort: (row) => row.client_id },
    { label: "Host", cell: (row) => html`<span class="short" title=${row.host}>${row.host ?? "–"}</span>`, sort: (row) => row.host ?? "" },
    { label: "PID", number: true, cell: (row) => row.pid ?? "–" },
    { label: "Address", cell: (row) => row.address, sort: (row) => row.address },
    { label: "Partitions", wide: true, cell: (row) => row.partitions.map(nameOf).join(", ") || "none" },
    { ...numeric("Lag in records", "lag"), cell: (row) => about({ is_estimate: found.offsets.some((each) => each.is_estimate) }, row.lag) },
  ];
  return html`<${List} name="members" rows=${rows} columns=${columns} rowKey=${(row) => row.id}
    text=${(row) => `${row.id} ${row.client_id} ${row.address} ${row.host ?? ""} ${row.pid ?? ""}`} empty="The group has no members." />`;
}

function Actions({ found }) {
  const { group, offsets, members } = found;
  const allowed = useRights()("administer", "group", group);
  const remove = async () => {
    await api("DELETE", url`/v1/groups/${group}`);
    go(href(["groups"]));
  };
  const confirm = {
    title: "Delete this group?",
    body: html`<p class="reason">${group}</p>
      <p>Its offsets for ${plural(offsets.length, "partition")} will be deleted, so new members will start without committed offsets. Messages are not deleted.</p>`,
    label: "Delete group",
  };
  const [label, action, done] = found.state === "paused" ? ["Resume", "resume", "Group resumed."] : ["Pause", "pause", "Group paused."];
  return html`
    <${Action} label=${label} allowed=${allowed} run=${change("POST", url`/v1/groups/${group}/${action}`)} done=${done} />
    <${Action} label="Reset offsets" allowed=${allowed && offsets.length > 0} dialog=${(close) => html`<${Reset} initial=${found} close=${close} />`} />
    <${Action} label="Delete" danger allowed=${allowed && members.length === 0} confirm=${confirm} run=${remove} done="Group deleted." />`;
}

function Details({ found }) {
  const tab = useTab("partitions");
  const { offsets, members, offline = [] } = found;
  const certainty = { complete: offline.length === 0, is_estimate: offsets.some((each) => each.is_estimate) };
  const held = offsets.find((each) => each.held_up);
  const waiting = offsets.filter((each) => each.waits_for != null);
  const failing = offsets.filter((each) => each.failure);
  return html`
    ${found.state === "paused" && html`<${Notice} tone="warn">The group is paused, so its members get no records.<//>`}
    ${failing.slice(0, FAILURES_MAX).map((row) => html`<${Failure} key=${nameOf(row)} group=${found.group} row=${row} />`)}
    ${failing.length > FAILURES_MAX && html`<${Notice} tone="bad">In all, ${count(failing.length)} partitions are stuck.<//>`}
    ${failing.length === 0 && members.some((member) => member.stuck) && html`<${Notice} tone="bad">A member has not committed for a minute, and its lag is growing.<//>`}
    ${offline.length > 0 && html`<${Notice} tone="bad">The lag is unknown in ${plural(offline.length, "offline partition")}, such as ${nameOf(offline[0])}.<//>`}
    ${waiting.length > 0 && html`<${Notice}>The topic has grown. ${nameOf(waiting[0])} waits until the group has committed partition ${waiting[0].waits_for} up to offset ${waiting[0].waits_until}${waiting.length > 1 ? `, and ${count(waiting.length - 1)} more wait likewise` : ""}.<//>`}
    ${held && html`<${Notice} tone="warn">
      The open transaction ${held.held_up.transactional_id} is blocking the group from reading ${nameOf(held)} beyond offset ${count(held.held_up.offset)}.
    <//>`}
    <${Stats} items=${[
      { label: "Lag in records", value: about(certainty, lagOf(offsets)), note: "not yet committed" },
      { label: "Lag in time", value: duration(offsets.reduce((most, each) => Math.max(most, each.lag_seconds ?? 0), 0) || null), note: "oldest record's age" },
      { label: "Members", value: count(members.length), note: `for ${plural(offsets.length + offline.length, "partition")}` },
    ]} />
    <${History} group=${found.group} charts=${["lag"]} />
    <${Tabs} tabs=${[["partitions", "Partitions", offsets.length], ["members", "Members", members.length], ["skips", "Skips", skipsOf(found).length]]} />
    <${tab === "members" ? Members : tab === "skips" ? Skips : Partitions} found=${found} />`;
}

export function Group({ group }) {
  const result = useData(url`/v1/groups/${group}`, { partial: true });
  const found = result.data;
  return html`<${Page} title=${group} trail=${[["Groups", href(["groups"])]]}
    badges=${found && html`<${State} state=${found.state} />`} actions=${found && html`<${Actions} found=${found} />`}>
    <${Loaded} of=${result}>${(data) => html`<${Details} found=${data} />`}<//>
  <//>`;
}
