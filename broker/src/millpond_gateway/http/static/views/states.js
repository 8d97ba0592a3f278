// The badge for a state of a job, message, group or token.
import { Badge, html } from "../frame/index.js";

const TONES = {
  good: ["done", "settled", "read", "stable", "valid"],
  info: ["running", "leased"],
  warn: ["retrying", "waiting", "rebalancing", "paused", "expires soon", "expired"],
  bad: ["failed", "dead"],
};

export function State({ state }) {
  const tone = Object.keys(TONES).find((each) => TONES[each].includes(state)) ?? "quiet";
  return html`<${Badge} tone=${tone}>${state}<//>`;
}

// A job's state as the console names it. For programs, both waiting and delayed jobs are scheduled.
export function stateOf(job) {
  if (job.state !== "scheduled") return job.state;
  return job.is_waiting ? "waiting" : "delayed";
}

// A number that is coloured unless it is 0.
export const alarming = (number, text, tone = "bad") => (number ? html`<${Badge} tone=${tone}>${text}<//>` : text);
