// Groups of similar failures: adding up their parts, and saying what their members share and where they differ.
import { count, html } from "../frame/index.js";

const MESSAGES_SHOWN = 5;

// Adds the `failures` of one step to `groups`, a Map by their ID.
export function addFailures(groups, failures) {
  for (const each of failures) {
    const known = groups.get(each.failure);
    const newest = known && known.last >= each.last ? known : each;
    const messages = new Map(known?.messages);
    for (const [text, times] of Object.entries(each.messages)) messages.set(text, times + (messages.get(text) ?? 0));
    groups.set(each.failure, { ...newest, messages, count: each.count + (known?.count ?? 0) });
  }
}

// The rule of `kind_of` in the SDK's _core/admin/failure_kinds.py.
function ruleOf({ task, exception, place }) {
  const failure = `any ${exception || "failure"}${task && ` of task ${task}`}`;
  return place ? `${failure} at ${place}, whatever its message` : `${failure} with the same first line, ignoring numbers, email addresses and quoted parts`;
}

// The gateway lists only some messages of a varied group, and their counts may then be too low.
export function Selection({ group }) {
  const messages = [...group.messages].sort(([, one], [, other]) => other - one);
  const areAllCounted = messages.reduce((sum, [, times]) => sum + times, 0) === group.count;
  const hasMore = !areAllCounted || messages.length > MESSAGES_SHOWN;
  return html`
    <p>They are selected as ${ruleOf(group)}. ${messages.length > 1 && html`<b>Their messages differ${hasMore && ", for example"}:</b>`}</p>
    <div class="reason">${messages.slice(0, MESSAGES_SHOWN).map(([text, times]) => html`
      <span class="clamp" title=${text}>${areAllCounted && `${count(times)} × `}${text || "No message"}</span>`)}
    </div>`;
}
