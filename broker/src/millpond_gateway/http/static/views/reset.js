// The dialog that resets a group's offsets. It can be sent only while it shows the preview of its fields,
// and that preview follows the group.
import { api, count, Dialog, Field, html, Notice, plural, Table, url, useData, useLoad, useState } from "../frame/index.js";

// A change waits for the members' current calls, until the group removes a member that hangs.
export const CHANGE_SECONDS = 120;
const TARGETS = [["beginning", "Beginning"], ["end", "End"], ["timestamp", "Timestamp"], ["offset", "Offset"], ["shift", "Relative offset"]];
const INPUTS = {
  timestamp: { label: "Time", type: "datetime-local", step: "1", hint: "In this browser's time zone." },
  offset: { label: "Offset", type: "number", min: "0", hint: "Out-of-range offsets are clamped to the log's start or end." },
  shift: { label: "Records", type: "number", hint: "Use a negative number to rewind." },
};
// A reset can cover the priority topics too.
const nameOf = (row) => `${row.topic}-${row.partition}`;
const COLUMNS = [
  { label: "Partition", cell: nameOf },
  { label: "Current offset", number: true, cell: (row) => count(row.before) },
  { label: "New offset", number: true, cell: (row) => count(row.after) },
  { label: "Current lag", number: true, cell: (row) => count(row.lag_before) },
  { label: "New lag", number: true, cell: (row) => count(row.lag_after) },
];

// Returns the request's body, or null while a field is empty.
function bodyOf({ topic, partition, target, amount }) {
  const where = { topic, ...(partition === "" ? {} : { partitions: [Number(partition)] }) };
  if (!INPUTS[target]) return { ...where, to: target };
  if (amount === "") return null;
  if (target === "timestamp") return { ...where, timestamp: new Date(amount).getTime() };
  return { ...where, [target === "offset" ? "to" : "shift"]: Number(amount) };
}

function Changes({ changes, isEstimate }) {
  const moved = (sign) => plural(changes.reduce((sum, row) => sum + Math.max(0, sign * (row.lag_after - row.lag_before)), 0), "record");
  return html`
    <p role="status">The group will read ${isEstimate && "up to "}<strong>${moved(1)}</strong> again, and skip ${isEstimate && "up to "}<strong>${moved(-1)}</strong>.</p>
    <${Table} label="Preview" columns=${COLUMNS} rows=${changes} rowKey=${nameOf} />`;
}

// Sends the offsets of the preview. The end may have moved since, and a shift that is sent twice moves twice.
async function apply(path, changes, { signal, progress }) {
  let moved = 0;
  for (const rows of Map.groupBy(changes, (row) => `${row.topic} ${row.after}`).values()) {
    const { topic, after: to } = rows[0];
    await api("POST", path, { body: { topic, to, partitions: rows.map((row) => row.partition) }, signal, seconds: CHANGE_SECONDS });
    progress(`${plural((moved += rows.length), "partition")} moved`);
  }
}

export function Reset({ initial, close }) {
  const found = useData(url`/v1/groups/${initial.group}`, { partial: true }, { isLive: true }).data ?? initial;
  const topics = [...new Set(found.offsets.map((each) => each.topic))];
  const [form, setForm] = useState({ topic: topics[0], partition: "", target: "beginning", amount: "" });
  const offline = form.partition === "" && found.offline?.find((each) => each.topic === form.topic);
  const [path, body, isInUse] = [url`/v1/groups/${found.group}/offsets`, offline ? null : bodyOf(form), found.members.length > 0];
  const asked = JSON.stringify(body);
  const { data, error } = useLoad(async (signal) => (
    body ? { asked, ...(await api("POST", path, { body: { ...body, dry_run: true }, signal })) } : {}
  ), [asked], { isLive: true });
  const changes = data?.asked === asked && !error ? data.changes : null;
  const bound = (name, others) => ({ name, value: form[name], onInput: (event) => setForm({ ...form, ...others, [name]: event.target.value }) });
  const partitions = found.offsets.filter((each) => each.topic === form.topic).map((each) => [String(each.partition), String(each.partition)]);
  return html`<${Dialog} title="Reset offsets" close=${close} label="Reset" danger explicit disabled=${!changes}
    submit=${(_, context) => apply(path, changes, context)} done="Offsets reset.">
    ${isInUse && html`<p>Running members finish their current records, and then continue at the new offsets.</p>`}
    <${Field} label="Topic" options=${topics.map((topic) => [topic, topic])} ...${bound("topic", { partition: "" })} />
    <${Field} label="Partition" options=${[["", "All"], ...partitions]} ...${bound("partition")} />
    <${Field} label="Move to" options=${TARGETS} ...${bound("target", { amount: "" })} />
    ${INPUTS[form.target] && html`<${Field} key=${form.target} required ...${INPUTS[form.target]} ...${bound("amount")} />`}
    ${offline && html`<${Notice} tone="bad">${nameOf(offline)} is offline. Choose another partition, or start its broker.<//>`}
    ${error && html`<${Notice} tone="bad">${error.message}<//>`}
    ${changes && html`<${Changes} changes=${changes} isEstimate=${found.offsets.some((each) => each.topic === form.topic && each.is_estimate)} />`}
  <//>`;
}
