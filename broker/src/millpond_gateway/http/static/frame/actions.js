// Buttons and dialogs that change something. Every change goes through them, so none is offered without the right
// to it, and no refusal goes unseen.
import { address } from "./address.js";
import { html, useEffect, useId, useLayoutEffect, useMemo, useRef, useState } from "./libraries.js";
import { refresh } from "./loading.js";
import { Notice, Spinner } from "./parts.js";
import { store } from "./store.js";
import { toast } from "./toasts.js";

// The open dialog belongs to the frame, because a refresh may remove the row whose button opened it.
const opened = store(null);
const closeDialog = () => opened.set(null);

export function OpenDialog() {
  // A plain effect waits for the next paint, and would then close a dialog that the new view has opened meanwhile.
  useLayoutEffect(closeDialog, [address.use().path]);
  return opened.use()?.(closeDialog);
}

function report(done, result) {
  const text = typeof done === "function" ? done(result) : done;
  if (text) toast(text);
}

// A signal that is aborted when its component goes.
function useSignal() {
  const stop = useMemo(() => new AbortController(), []);
  useEffect(() => () => stop.abort(), []);
  return stop.signal;
}

// `submit(fields, {signal, progress})` makes the change. If it throws, the dialog stays and shows why.
// With `explicit`, Enter in a field does not submit.
export function Dialog({ title, close, label, danger, disabled, explicit, submit, done, children }) {
  const dialog = useRef();
  const id = useId();
  const signal = useSignal();
  const [{ isBusy, progress, error }, setState] = useState({});
  useLayoutEffect(() => {
    const element = dialog.current;
    element.showModal();
    (element.querySelector("input, select, textarea") ?? element.querySelector(".dialog-foot button")).focus();
    return () => element.close(); // which gives the focus back
  }, []);

  async function onSubmit(event) {
    event.preventDefault();
    if (isBusy || disabled) return;
    const fields = Object.fromEntries(new FormData(event.target));
    let reached;
    setState({ isBusy: true });
    try {
      const result = await submit(fields, { signal, progress: (text) => setState({ isBusy: true, progress: (reached = text) }) });
      if (!signal.aborted) close();
      report(done, result);
    } catch (failure) {
      if (signal.aborted) toast(`Stopped${reached ? ` after ${reached}` : ""}. Completed changes were not rolled back.`, "warn");
      else setState({ error: failure, progress: reached });
    }
    refresh();
  }

  // Escape is taken from "cancel": the event "close" comes so late that it could hit the next dialog.
  const onKeyDown = (event) => void (explicit && event.key === "Enter" && event.target.matches("input") && event.preventDefault());
  return html`
    <dialog ref=${dialog} aria-labelledby=${id} onCancel=${close}>
      <form onSubmit=${onSubmit} onKeyDown=${onKeyDown}>
        <h2 id=${id}>${title}</h2>
        <div class="dialog-body">${children}</div>
        ${error && html`<${Notice} tone="bad">${error.message}<//>`}
        <div class="dialog-foot">
          <span role="status">${progress}</span>
          <button type="button" onClick=${close}>${isBusy ? "Stop" : submit ? "Cancel" : "Close"}</button>
          ${submit && html`<button class=${danger ? "danger primary" : "primary"} disabled=${disabled} aria-disabled=${isBusy}>${label}</button>`}
        </div>
      </form>
    </dialog>`;
}

// A select if it has `options`, a text area if it has `rows`, and otherwise an input.
export function Field({ label, hint, options, initial, ...rest }) {
  const id = useId();
  const shared = { id, "aria-describedby": hint && `${id}-hint`, ...rest };
  const first = initial === undefined ? {} : { [rest.type === "checkbox" ? "defaultChecked" : "defaultValue"]: initial };
  const option = ([value, text]) => html`<option key=${value} value=${value} selected=${value === (rest.value ?? initial)}>${text}</option>`;
  return html`
    <div class="field">
      <label for=${id}>${label}</label>
      ${options
        ? html`<select ...${shared}>${options.map(option)}</select>`
        : html`<${rest.rows ? "textarea" : "input"} autocomplete="off" spellcheck=${false} ...${first} ...${shared} />`}
      ${hint && html`<small id="${id}-hint">${hint}</small>`}
    </div>`;
}

function Confirmation({ label, confirm, run, done, danger, close }) {
  const signal = useSignal();
  const [{ question, progress, error }, setState] = useState({ question: typeof confirm === "function" ? null : confirm });
  const [typed, setTyped] = useState("");
  useEffect(() => {
    if (question) return;
    Promise.resolve(confirm({ signal, progress: (text) => setState({ progress: text }) })).then(
      (found) => setState({ question: found }),
      (failure) => setState({ error: failure }),
    );
  }, []);
  const isReady = question && !question.disabled && typed === (question.typed ?? "");
  return html`
    <${Dialog} title=${question?.title ?? label} label=${question?.label ?? label} close=${close} danger=${danger}
      disabled=${!isReady} submit=${(_, context) => run(context)} done=${done}>
      ${error ? html`<${Notice} tone="bad">${error.message}<//>` : !question && html`<${Spinner}>${progress ?? "Counting…"}<//>`}
      ${question && html`<div class="question">${question.body}</div>`}
      ${question?.typed && html`
        <${Field} label="To confirm, type ${question.typed}" value=${typed} onInput=${(event) => setTyped(event.target.value)} />`}
    <//>`;
}

// Asks the question of an `Action` with these properties.
export const confirmAction = (props) => opened.set((close) => html`<${Confirmation} ...${props} close=${close} />`);

// A button that calls `run`, after the question `confirm` if there is one, or that opens `dialog`.
// `confirm` is {title, body, label, typed, disabled}, or a function that counts first and then returns that.
export function Action(props) {
  const { label, allowed, run, done, confirm, dialog, primary, danger, small } = props;
  const [isBusy, setBusy] = useState(false);
  if (!allowed) return null;

  async function onClick(event) {
    if (event.detail > 1) return; // after the first click of a double click, another row may lie under the pointer
    if (dialog) return opened.set(dialog);
    if (confirm) return confirmAction(props);
    if (isBusy) return;
    setBusy(true);
    try {
      report(done, await run({ progress() {} }));
    } catch (error) {
      toast(`${label} failed: ${error.message}`, "bad");
    }
    setBusy(false);
    refresh();
  }

  const classes = [primary && "primary", danger && "danger", small && "small"].filter(Boolean).join(" ");
  // A button that is `disabled` would lose the focus.
  return html`<button type="button" class=${classes} aria-label=${props["aria-label"]} aria-disabled=${isBusy} onClick=${onClick}>${label}</button>`;
}
