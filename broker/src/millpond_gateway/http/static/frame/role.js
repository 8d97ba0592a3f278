// Above every view: the cluster's role unless it is a primary, and how recent a standby is.
import { count, duration, exactTime, plural } from "./format.js";
import { html } from "./libraries.js";
import { useData } from "./loading.js";
import { Notice } from "./parts.js";
import { useRights } from "./session.js";

const AGE_SECONDS_MAX = 60; // as the alert MillpondStandbyBehind has it
const SILENT_SECONDS_MAX = 30; // a mirror that works writes every few seconds

const HEADINGS = {
  standby: (other) => `This cluster is a standby${other && ` of ${other}`} and does not accept writes.`,
  promoting: () => "This cluster is a standby that is being promoted.",
  draining: (other) => `This cluster is being drained into ${other} and is not starting new jobs.`,
  closed: (other) => `This cluster is being drained into ${other} and does not accept writes.`,
  retired: (other) => `This cluster is retired and does not accept writes.${other && ` Its successor is ${other}.`}`,
};

function sentencesOf({ age, silent, problem, gaps, copied_records, wanted_records }) {
  return [
    age === null ? "It has no recovery point yet." : `Its recovery point is ${duration(age)} ago.`,
    wanted_records > 0 && `The mirror has copied ${count(copied_records)} of ${plural(wanted_records, "record")}.`,
    silent > SILENT_SECONDS_MAX && `The mirror has not reported for ${duration(silent)}.`,
    gaps > 0 && `It has ${plural(gaps, "gap")}: the source deleted records before they were copied.`,
    "Queues, groups and scheduled messages appear once it is promoted.",
    problem && `Problem: ${problem}`,
  ].filter(Boolean);
}

function toneOf({ role, age, problem, gaps, warning }) {
  if (role !== "standby") return "warn";
  if (age > AGE_SECONDS_MAX) return "bad";
  return age === null || problem || warning || gaps > 0 ? "warn" : "info";
}

export function Role() {
  const status = useData(useRights()("view", "cluster") ? "/v1/role" : null).data;
  if (!status || status.role === "primary") return null;
  const heading = HEADINGS[status.role]?.(status.other) ?? `This cluster has the role ${status.role}.`;
  return html`
    <div class="role">
      <${Notice} tone=${toneOf(status)}>
        <b>${heading}</b> ${status.role === "standby" && sentencesOf(status).join(" ")}
        ${status.warning && html`<div><b>Warning:</b> ${status.warning}.</div>`}
        ${status.notes.length > 0 && html`
          <details>
            <summary>${plural(status.notes.length, "note")} from the mirror</summary>
            ${status.notes.map((note) => html`<div>${exactTime(new Date(note.at))}: ${note.text}</div>`)}
          </details>`}
      <//>
    </div>`;
}
