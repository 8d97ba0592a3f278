// All consumer groups, with their lag.
import { about, Badge, count, duration, href, html, Page, PagedList } from "../frame/index.js";
import { State } from "./states.js";

export const lagOf = (group) => about(group, group.lag_records);

export const GROUP_COLUMNS = [
  { label: "Group", wide: true, cell: (row) => html`<a href=${href(["groups", row.group])}>${row.group}</a>` },
  { label: "Lag in records", number: true, cell: lagOf },
  { label: "Lag in time", number: true, cell: (row) => duration(row.lag_seconds || null) },
  { label: "Topics", wide: true, cell: (row) => row.topics.join(", ") },
  { label: "State", cell: (row) => (row.state !== "paused" && (row.stuck || row.stuck_partitions) ? html`<${Badge} tone="bad">stuck<//>` : html`<${State} state=${row.state} />`) },
  { label: "Members", number: true, cell: (row) => count(row.members) },
];

export function Groups() {
  return html`<${Page} title="Groups">
    <${PagedList} name="groups" path="/v1/summaries/groups" items="groups" columns=${GROUP_COLUMNS} rowKey=${(row) => row.group}
      empty="There are no consumer groups." />
  <//>`;
}
