// All subjects of the schema registry.
import { Badge, count, href, html, Page, PagedList } from "../frame/index.js";

export const KINDS = { AVRO: "Avro", PROTOBUF: "Protobuf", JSON: "JSON Schema" };

const COLUMNS = [
  { label: "Subject", wide: true, cell: (row) => html`<a href=${href(["schemas", row.subject])}>${row.subject}</a>` },
  { label: "Type", cell: (row) => html`<${Badge} tone="info">${KINDS[row.kind]}<//>` },
  { label: "Latest version", number: true, cell: (row) => row.version },
  { label: "Versions", number: true, cell: (row) => count(row.versions) },
];

export function Schemas() {
  return html`<${Page} title="Schemas">
    <${PagedList} name="subjects" path="/v1/summaries/subjects" items="subjects" columns=${COLUMNS} rowKey=${(row) => row.subject}
      empty="No registered schemas." />
  <//>`;
}
