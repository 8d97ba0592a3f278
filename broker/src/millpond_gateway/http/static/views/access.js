// Who may do what: the user's own rights, and the cluster's rules, roles, quotas, tokens, users and issuers.
import {
  Action, api, Badge, bytes, Card, count, Dialog, duration, exactBytes, Facts, Field, html, List, Loaded, Meter, Notice, Page, PagedList, Tabs, Time,
  toast, useData, useQuery, useRights, useTab,
} from "../frame/index.js";
import { State } from "./states.js";

const OPERATIONS = ["view", "read", "write", "administer"].map((each) => [each, each]);
const RULE_COLUMNS = [
  { label: "Operation", cell: (rule) => html`<${Badge} tone=${{ view: "quiet", read: "quiet", write: "info", administer: "warn" }[rule.operation]}>${rule.operation}<//>` },
  { label: "Resource", wide: true, cell: (rule) => html`<code>${rule.resource}</code>` },
];
const textOf = (rule) => [rule.subject, rule.operation, rule.resource].filter(Boolean).join(" ");
const name = (label, field) => ({ label, wide: true, cell: (row) => row[field] });

function Own({ me }) {
  return html`
    <${Card} title="Identity"><${Facts} items=${[
      ["Name", me.name || "anonymous"], ["Authentication", me.kind === "anonymous" ? null : me.kind],
      ["Groups", me.groups.join(", ") || null], ["Roles", me.roles.join(", ") || null], ["Tenant", me.tenant || null],
    ]} /><//>
    <${List} name="rights" rows=${me.rules} columns=${RULE_COLUMNS} rowKey=${textOf} text=${textOf} empty="You have no permissions." />`;
}

async function addRule({ subject, operation, resource }) {
  const { warning } = await api("GET", "/v1/access/test", { query: { principal: subject, operation, resource } });
  await api("POST", "/v1/access/rules", { body: { subject, operation, resource } });
  if (warning) toast(warning, "bad");
}

function NewRule({ close }) {
  return html`<${Dialog} title="Add a rule" close=${close} label="Add" done="Rule added." submit=${addRule}>
    <${Field} label="Subject" name="subject" required hint="A principal, role:NAME, tenant:NAME, or * for everyone." />
    <${Field} label="Operation" name="operation" options=${OPERATIONS} />
    <${Field} label="Resource" name="resource" required hint="topic:NAME, group:NAME, mqtt:FILTER or cluster. A trailing * matches by prefix." />
  <//>`;
}

function Rules() {
  const allowed = useRights()("administer", "cluster");
  const remove = (rule) => html`<${Action} label="Remove" small danger allowed=${allowed} done="Rule removed."
    run=${() => api("DELETE", "/v1/access/rules", { body: rule })} confirm=${{
      title: "Remove 1 rule?",
      body: html`<p class="reason">${textOf(rule)}</p><p>Clients that rely on this rule lose access immediately, even on open connections.</p>`,
      label: "Remove 1 rule",
    }} />`;
  const columns = [{ label: "Subject", cell: (rule) => rule.subject }, ...RULE_COLUMNS, allowed && { label: "", cell: remove }].filter(Boolean);
  return html`<${PagedList} name="rules" path="/v1/access/rules" items="rules" columns=${columns} rowKey=${textOf} empty="There are no rules."
    tools=${html`<${Action} label="Add a rule" primary allowed=${allowed} dialog=${(close) => html`<${NewRule} close=${close} />`} />`} />`;
}

function Check() {
  const [{ principal, operation, resource }, setQuery] = useQuery();
  const result = useData(principal ? "/v1/access/test" : null, { principal, operation, resource });
  const ask = (event) => {
    event.preventDefault();
    setQuery(Object.fromEntries(new FormData(event.target)));
  };
  return html`<${Card} title="Check permissions">
    <form class="fields" onSubmit=${ask} key=${[principal, operation, resource].join()}>
      <${Field} label="Principal" name="principal" required initial=${principal} />
      <${Field} label="Operation" name="operation" options=${OPERATIONS} initial=${operation} />
      <${Field} label="Resource" name="resource" required initial=${resource} placeholder="topic:orders" />
      <button class="primary">Check</button>
    </form>
    ${principal && html`<${Loaded} of=${result}>${({ allowed, rule, reason }) => html`
      <${Notice} tone=${allowed ? "good" : "bad"}>
        <strong>${allowed ? "Allowed" : "Denied"}:</strong> ${rule ? html`by the rule <code>${textOf(rule)}</code>` : reason}
      <//>`}<//>`}
  <//>`;
}

function amountOf(quota, field, size) {
  if (quota.limit.endsWith("_rate")) return `${size(quota[field])}/s`;
  return (quota.limit === "stored_bytes" ? size : count)(quota[field]);
}

const listOf = (items, empty, rowKey, columns) => () =>
  html`<${PagedList} name=${items} path=${`/v1/access/${items}`} items=${items} columns=${columns} rowKey=${rowKey} empty=${empty} />`;

const Members = listOf("members", "There are no roles or tenants.", (row) => `${row.party} ${row.principal}`, [
  name("Role or tenant", "party"), name("Member", "principal"),
]);
const Quotas = listOf("quotas", "There are no quotas.", (row) => `${row.subject} ${row.limit}`, [
  name("Subject", "subject"),
  { label: "Limit", cell: (row) => row.limit },
  { label: "Used", number: true, cell: (row) => `${amountOf(row, "used", bytes)} of ${amountOf(row, "maximum", exactBytes)}` },
  { label: "Usage", cell: (row) => html`<${Meter} value=${Math.min(1, row.used / row.maximum)} label="Used" />` },
  { label: "Throttled for", number: true, cell: (row) => duration(row.throttled_seconds || null) },
]);
const Tokens = listOf("tokens", "There are no tokens.", (row) => row.id, [
  name("Principal", "name"),
  { label: "ID", cell: (row) => html`<code>${row.id}</code>` },
  { label: "State", cell: (row) => html`<${State} state=${row.state} />` },
  { label: "Created", cell: (row) => html`<${Time} at=${row.created} />` },
  { label: "Expires", cell: (row) => (row.expires === null ? "never" : html`<${Time} at=${row.expires} />`) },
]);
const Users = listOf("users", "There are no users with passwords.", (row) => row.name, [name("User", "name")]);
const Issuers = listOf("issuers", "No identity providers are configured.", (row) => row.name, [
  { label: "Issuer", cell: (row) => row.name },
  { label: "Provider", wide: true, cell: (row) => (row.kubernetes ? "the brokers' Kubernetes cluster" : row.url) },
  { label: "Audience", cell: (row) => row.audience },
  { label: "Name claim", cell: (row) => html`<code>${row.name_claim}</code>` },
  { label: "Groups claim", cell: (row) => (row.groups_claim ? html`<code>${row.groups_claim}</code>` : "–") },
  { label: "Keys", wide: true, cell: (row) => html`${count(row.keys)} ${row.error && html`<${Badge} tone="warn">fetch failed<//> ${row.error}`}` },
]);

// Each tab, with the operation on the cluster that it needs.
const TABS = [
  ["rules", "Rules", Rules, "view"],
  ["check", "Check", Check, "view"],
  ["members", "Roles and tenants", Members, "view"],
  ["tokens", "Tokens", Tokens, "administer"],
  ["users", "Users", Users, "administer"],
  ["issuers", "Issuers", Issuers, "administer"],
  ["own", "Your permissions", Own],
  ["quotas", "Quotas", Quotas],
];

export function Access() {
  const may = useRights();
  const result = useData("/v1/me");
  const tabs = TABS.filter(([, , , needs]) => !needs || may(needs, "cluster"));
  const tab = useTab(tabs[0][0]);
  const [, , Shown] = tabs.find(([id]) => id === tab) ?? tabs[0];
  return html`<${Page} title="Access"><${Loaded} of=${result}>${(me) => html`
    ${!me.secured && html`<${Notice} tone="warn">This cluster is not secured: anyone who can connect has full access, and rules and quotas are not enforced.<//>`}
    <${Tabs} tabs=${tabs.map(([id, label]) => [id, label])} />
    <${Shown} me=${me} />
  `}<//><//>`;
}
