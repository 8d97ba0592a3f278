// The small parts of which views are made.
import { address, href } from "./address.js";
import { count, exactTime, relativeTime } from "./format.js";
import { html, useEffect } from "./libraries.js";

export function Page({ title, trail = [], badges, actions, children }) {
  useEffect(() => {
    document.title = `${title} · millpond`;
  }, [title]);
  return html`
    <div class="page-head">
      <div>
        ${trail.length > 0 && html`
          <nav class="trail" aria-label="Breadcrumb">${trail.map(([label, to]) => html`<a href=${to}>${label}</a>`)}</nav>`}
        <div class="title"><h1>${title}</h1>${badges}</div>
      </div>
      <div class="actions">${actions}</div>
    </div>
    ${children}`;
}

export const Card = ({ title, actions, children }) => html`
  <section class="card">
    ${(title || actions) && html`<div class="card-head">${title && html`<h2>${title}</h2>`}<div class="actions">${actions}</div></div>`}
    ${children}
  </section>`;

// `tabs` holds [name, label, count]. Without `current`, the address or else the first tab decides.
export function Tabs({ tabs, current }) {
  const { parts, query } = address.use();
  const chosen = current ?? query.tab ?? tabs[0][0];
  return html`
    <nav class="tabs" aria-label="Tabs">
      ${tabs.map(([tab, label, number]) => html`
        <a key=${tab} href=${href(parts, { tab })} aria-current=${tab === chosen ? "page" : null}>
          ${label}${(number ?? null) !== null && html` <span class="pill">${typeof number === "number" ? count(number) : number}</span>`}
        </a>`)}
    </nav>`;
}

export const Stats = ({ items }) => html`
  <div class="stats">
    ${items.filter(Boolean).map(({ label, value, tone = "", href: to, note }) => html`
      <${to ? "a" : "div"} key=${label} class="stat" href=${to}>
        <span>${label}</span> <b class=${tone}>${value}</b> ${note && html`<small>${note}</small>`}
      <//>`)}
  </div>`;

export const Facts = ({ items }) => html`
  <dl class="facts">
    ${items.filter((item) => item && (item[1] ?? false) !== false).map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}
  </dl>`;

export const Badge = ({ tone = "quiet", children }) => html`<span class="badge ${tone}">${children}</span>`;

export const Notice = ({ tone = "info", children }) =>
  html`<div class="notice ${tone}" role=${tone === "bad" ? "alert" : "status"}>${children}</div>`;

export const Empty = ({ children }) => html`<p class="empty">${children}</p>`;

export const Spinner = ({ children = "Loading…" }) => html`<p class="spinner" role="status">${children}</p>`;

export const Meter = ({ value, label }) => html`<progress value=${value || 0} max="1" aria-label=${label}></progress>`;

export function Time({ at, exact }) {
  if (at === null || at === undefined) return "–";
  const date = new Date(at);
  if (Number.isNaN(date.getTime())) return String(at); // a producer may give a record any timestamp
  return html`<time datetime=${date.toISOString()} title=${exact ? date.toISOString() : exactTime(date)}>${(exact ? exactTime : relativeTime)(date)}</time>`;
}
