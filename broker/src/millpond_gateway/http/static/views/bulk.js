// A button that changes all messages or jobs of a filter. It counts them first, and asks.
//
// What arrives after the count is left alone. Closing the dialog stops a long change, but undoes nothing.
import { Action, count, html, plural, steps } from "../frame/index.js";
import { addFailures, Selection } from "./failure-groups.js";

const WORDS = {
  retry: { verb: "Retry", past: "retried", effect: "They will be redelivered with a new set of attempts." },
  cancel: { verb: "Cancel", past: "cancelled", effect: "Pending jobs will not start, and running jobs will be asked to stop." },
  purge: { verb: "Purge", past: "purged", effect: "They will no longer be delivered to this queue's workers. This cannot be undone." },
};

// It keeps `query` up to date, so a change that is sent again after an error gets only what is left.
async function addUp(path, query, word, { signal, progress }) {
  let total = 0;
  const groups = new Map();
  for await (const step of steps("POST", path, { query, signal })) {
    total += step.count;
    addFailures(groups, step.failures);
    if (query.limit) query.limit -= step.count;
    query.counted = step.counted ?? query.counted;
    progress(`${count(total)} ${word} so far`);
  }
  return { total, group: groups.get(query.failure) };
}

// `path` is that of a queue or an app. `which` describes the filter, apart from its `failure`, and `noun` names one item.
export function Bulk({ path, filter, action, noun, which, label, ...button }) {
  const { verb, past } = WORDS[action];
  const effect = action === "retry" && filter.state === "retrying" ? "They will skip the rest of their retry delay." : WORDS[action].effect;
  const send = (query, word, context) => addUp(`${path}/bulk`, query, word, context);
  let agreed; // others may match by the time of the answer, and those were not agreed to
  const confirm = async (context) => {
    const counting = { ...filter, action, dry_run: true };
    const { total, group } = await send(counting, "counted", context);
    agreed = { ...filter, action, limit: total, counted: counting.counted };
    return {
      title: `${verb} ${plural(total, noun)}?`,
      body: html`
        ${group && html`<${Selection} group=${group} />`}
        ${which && html`<p class="reason">${which}</p>`}
        <p>${total ? effect : "Nothing matches anymore."}</p>`,
      label: `${verb} ${plural(total, noun)}`,
      disabled: total === 0,
    };
  };
  return html`<${Action} ...${button} label=${label ?? verb} danger=${action !== "retry"} confirm=${confirm}
    run=${(context) => send(agreed, past, context)} done=${({ total }) => `${plural(total, noun)} ${past}.`} />`;
}
