// The frame around all views: navigation, and the report of a lost connection.
import { OpenDialog } from "./actions.js";
import { address, href } from "./address.js";
import { api, hasCredential } from "./api.js";
import { count, exactTime } from "./format.js";
import { Icon } from "./icons.js";
import { h, html, render, useEffect, useErrorBoundary, useLayoutEffect, useRef } from "./libraries.js";
import { refresh, useData, useLoad } from "./loading.js";
import { Empty, Notice, Page, Spinner } from "./parts.js";
import { Role } from "./role.js";
import { identity } from "./session.js";
import { CopyToken, finishSignIn, SignIn, signOut } from "./sign-in.js";
import { ThemeChoice } from "./theme.js";
import { Toasts } from "./toasts.js";

const ANSWER_SECONDS_MAX = 10; // a gateway that takes longer to say who the user is counts as lost

function Sidebar({ sections, me }) {
  const section = address.use().parts[0] ?? "";
  const attention = useData(me ? "/v1/attention" : null, { limit: 1, fold: true }).data;
  const attentionBadge = attention?.total > 0 && html`
    <span class="badge ${attention.items[0].severity === "critical" ? "bad" : "warn"}">${count(attention.total)}<span class="unseen"> needing attention</span></span>`;
  return html`
    <header class="sidebar">
      <button type="button" class="skip" onClick=${() => document.querySelector("main").focus()}>Skip to content</button>
      <a class="brand" href="#/">millpond</a>
      <nav aria-label="Sections">
        ${sections.map(([name, label]) => html`
          <a href=${href([name])} aria-current=${name === section ? "page" : null}><${Icon} name=${name} />${label}${name === "" && attentionBadge}</a>`)}
      </nav>
      <div class="account">
        <a href="./docs">HTTP API</a>
        <${ThemeChoice} />
        <${CopyToken} me=${me} />
        ${hasCredential() && html`<div><span>${me?.name}</span><button type="button" class="small" onClick=${signOut}>Sign out</button></div>`}
      </div>
    </header>`;
}

function View({ routes, parts }) {
  const [failure, retry] = useErrorBoundary((error) => console.error(error));
  if (failure) {
    return html`<${Page} title="Could not display this page"><${Notice} tone="bad">${String(failure)} <button type="button" class="small" onClick=${retry}>Try again</button><//><//>`;
  }
  for (const [pattern, view] of routes) {
    const names = pattern.split("/").filter(Boolean);
    if (names.length === parts.length && names.every((name, at) => name.startsWith(":") || name === parts[at])) {
      return h(view, Object.fromEntries(names.flatMap((name, at) => (name.startsWith(":") ? [[name.slice(1), parts[at]]] : []))));
    }
  }
  return html`<${Page} title="Not found"><${Empty}>This page does not exist.<//><//>`;
}

async function identify(signal) {
  const me = await api("GET", "/v1/me", { signal, seconds: ANSWER_SECONDS_MAX });
  if (JSON.stringify(me) !== JSON.stringify(identity.get())) identity.set(me);
  return { me, answeredAt: new Date() };
}

const Starting = () => html`<main class="sign-in"><${Spinner} /></main>`;

function App({ sections, routes }) {
  const { path, parts } = address.use();
  const { data, error, reload } = useLoad(identify, [], { isUrgent: true });
  const main = useRef();
  const isLost = Boolean(error) && error.status !== 401;
  useEffect(() => (isLost ? refresh : undefined), [isLost]); // when the connection is back
  useLayoutEffect(() => main.current?.focus({ preventScroll: true }), [path, Boolean(data)]);
  if (error?.status === 401) return html`<${SignIn} />`;
  if (!data && !error) return html`<${Starting} />`;
  return html`
    <div class="frame">
      <${Sidebar} sections=${sections} me=${data?.me} />
      <main ref=${main} tabindex="-1">
        ${isLost && html`
          <div class="lost">
            <${Notice} tone="bad">
              <span><b>Connection lost.</b> ${error.message} ${data && `Last updated ${exactTime(data.answeredAt)}.`}</span>
              <button type="button" class="small" onClick=${reload}>Reconnect</button>
            <//>
          </div>`}
        ${data && html`<${Role} />`}
        ${data && html`<${View} key=${path} routes=${routes} parts=${parts} />`}
      </main>
      <${OpenDialog} />
      <${Toasts} />
    </div>`;
}

export async function start(sections, routes) {
  const root = document.getElementById("console");
  render(h(Starting), root);
  await finishSignIn();
  render(h(App, { sections, routes }), root);
}
