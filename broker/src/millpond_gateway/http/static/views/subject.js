// One subject: a version of its schema, and the difference to another version.
import {
  Badge, Card, Choice, Code, diffLines, Facts, href, html, Loaded, Notice, Page, plural, url, useData, useMemo, useQuery,
} from "../frame/index.js";
import { KINDS } from "./schemas.js";

const CONTEXT = 4; // unchanged lines around a change
const EDITS_MAX = 2000; // the time to compare grows with the square of this

// Spreads JSON over lines, so that versions compare by field however they were spelled. Numbers keep their digits.
function textOf({ schema, schemaType }) {
  if (schemaType === "PROTOBUF") return `${schema.trimEnd()}\n`;
  const exact = (_, value, context) => (typeof value === "number" && context && JSON.rawJSON ? JSON.rawJSON(context.source) : value);
  return `${JSON.stringify(JSON.parse(schema, exact), null, 2)}\n`;
}

function Part({ part, isFirst, isLast }) {
  const lines = part.value.replace(/\n$/, "").split("\n");
  if (part.added || part.removed) return lines.map((line) => (part.added ? html`<ins>+ ${line}</ins>` : html`<del>− ${line}</del>`));
  const plain = (some) => some.map((line) => html`<span>${`  ${line}`}</span>`);
  const [from, to] = [isFirst ? 0 : CONTEXT, lines.length - (isLast ? 0 : CONTEXT)];
  if (to - from <= CONTEXT) return plain(lines);
  return html`${plain(lines.slice(0, from))}<span class="gap">${plural(to - from, "unchanged line")}</span>${plain(lines.slice(to))}`;
}

function Difference({ before, after }) {
  const parts = useMemo(() => diffLines(before, after, { maxEditLength: EDITS_MAX }), [before, after]);
  if (!parts) return html`<${Notice} tone="info">These versions differ in more than ${plural(EDITS_MAX, "line")}.<//>`;
  const lines = (kind) => plural(parts.reduce((sum, part) => sum + (part[kind] ? part.count : 0), 0), "line");
  return html`
    <p class="quiet">${lines("added")} added, ${lines("removed")} removed</p>
    <div class="difference" role="region" aria-label="Changed lines" tabindex="0">
      ${parts.map((part, at) => html`<${Part} part=${part} isFirst=${at === 0} isLast=${at === parts.length - 1} />`)}
    </div>`;
}

function Versions({ subject, versions }) {
  const [query] = useQuery();
  const version = Number(query.version) || versions.at(-1);
  const base = Number(query.base) || versions.findLast((each) => each < version);
  const useVersion = (number) => useData(number ? url`/schemas/subjects/${subject}/versions/${number}` : null, {}, { every: 0 });
  const [shown, other] = [useVersion(version), useVersion(base)];
  const level = useData(url`/schemas/config/${subject}`, { defaultToGlobal: true }).data?.compatibilityLevel;
  const options = (words) => versions.toReversed().map((each) => [String(each), `${words} ${each}`]);
  const references = (found) => found.references?.map((each) => html`<div><a href=${href(["schemas", each.subject], { version: each.version })}>${each.name}</a></div>`);
  return html`
    <div class="tools">
      <${Choice} name="version" label="Show" options=${[["", "Latest version"], ...options("Version")]} />
      ${versions.length > 1 && html`<${Choice} name="base" label="Compare with" options=${[["", "against previous version"], ...options("against version")]} />`}
    </div>
    <${Loaded} of=${shown}>${(found) => html`
      ${base && html`<${Card} title=${`From version ${base} to ${found.version}`}>
        <${Loaded} of=${other}>${(earlier) => html`<${Difference} before=${textOf(earlier)} after=${textOf(found)} />`}<//>
      <//>`}
      <${Card} title=${`Version ${found.version}`}>
        <${Facts} items=${[
          ["Type", html`<${Badge} tone="info">${KINDS[found.schemaType ?? "AVRO"]}<//>`],
          ["Schema ID", String(found.id)],
          ["Compatibility", level ?? null],
          ["References", references(found) ?? null],
        ]} />
        <${Code} text=${textOf(found)} label="Schema" />
      <//>
    `}<//>`;
}

export function Subject({ subject }) {
  const result = useData(url`/schemas/subjects/${subject}/versions`);
  return html`<${Page} title=${subject} trail=${[["Schemas", href(["schemas"])]]}>
    <${Loaded} of=${result}>${(versions) => html`<${Versions} subject=${subject} versions=${versions} />`}<//>
  <//>`;
}
