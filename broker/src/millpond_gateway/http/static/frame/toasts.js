// Short reports of what an action did. That of a failure stays until it is dismissed.
import { Icon } from "./icons.js";
import { html } from "./libraries.js";
import { store } from "./store.js";

const SHOWN_MS = 8000;
const TOASTS_MAX = 3;
const toasts = store([]);
const dismiss = (gone) => toasts.set(toasts.get().filter((each) => each !== gone));

export function toast(text, tone = "good") {
  const added = { text, tone };
  toasts.set([...toasts.get(), added].slice(-TOASTS_MAX));
  if (tone === "good") setTimeout(() => dismiss(added), SHOWN_MS);
}

export const Toasts = () => html`
  <section class="toasts" aria-label="Notifications" aria-live="polite">
    ${toasts.use().map((each) => html`
      <div key=${each} class="toast" role=${each.tone === "bad" ? "alert" : "status"}>
        <span class=${each.tone}><${Icon} name=${each.tone === "good" ? "good" : "warning"} /></span>
        <span>${each.text}</span>
        <button type="button" class="plain" aria-label="Dismiss" onClick=${() => dismiss(each)}><${Icon} name="close" /></button>
      </div>`)}
  </section>`;
