// Shows /openapi.json, and tries its calls. Every text is set as text, never as markup.
import { api, ask, forgetCredential, keepCredential } from "./frame/api.js";

function make(tag, fields = {}, ...children) {
  const node = Object.assign(document.createElement(tag), fields);
  node.append(...children.filter((child) => child !== null));
  return node;
}

function kindOf(schema, schemas, depth = 0) {
  if (!schema) return "";
  if (schema.$ref) {
    const name = schema.$ref.split("/").pop();
    return depth > 3 ? name : kindOf(schemas[name], schemas, depth);
  }
  if (schema.anyOf) return schema.anyOf.map((each) => kindOf(each, schemas, depth)).join(" | ");
  if (schema.enum) return schema.enum.map((each) => JSON.stringify(each)).join(" | ");
  if (schema.type === "array") return `[${kindOf(schema.items, schemas, depth) || "…"}]`;
  if (schema.type !== "object") return schema.type || "any JSON";
  const pad = "  ".repeat(depth + 1);
  const fields = Object.entries(schema.properties || {}).map(([name, each]) => {
    const isNeeded = (schema.required || []).includes(name);
    const about = each.description ? `  // ${each.description}` : "";
    return `${pad}${name}${isNeeded ? "" : "?"}: ${kindOf(each, schemas, depth + 1)}${about}`;
  });
  return fields.length ? `{\n${fields.join("\n")}\n${"  ".repeat(depth)}}` : "{…}";
}

const plain = (text) => text.replaceAll("`", "");

function exampleOf(schema, schemas) {
  if (!schema) return null;
  if (schema.$ref) return exampleOf(schemas[schema.$ref.split("/").pop()], schemas);
  if (schema.examples) return schema.examples[0];
  if (schema.anyOf) return exampleOf(schema.anyOf.find((each) => each.$ref) || schema.anyOf[0], schemas);
  if (schema.type === "array") return [exampleOf(schema.items, schemas)];
  if (schema.type === "object") {
    const needed = schema.required || [];
    return Object.fromEntries(needed.map((name) => [name, exampleOf(schema.properties[name], schemas)]));
  }
  return schema.type === "string" ? "" : 0;
}

function operation(method, path, about, schemas) {
  const inputs = about.parameters.map((each) => ({ each, input: make("input", { placeholder: each.schema.type || "" }) }));
  const body = about.requestBody?.content["application/json"];
  const text = body ? make("textarea", { rows: 4, value: JSON.stringify(exampleOf(body.schema, schemas), null, 2) }) : null;
  const result = make("pre", { hidden: true });
  const button = make("button", { textContent: "Try it" });
  button.onclick = async () => {
    let target = path;
    const query = new URLSearchParams();
    const headers = text ? { "Content-Type": "application/json" } : {};
    for (const { each, input } of inputs) {
      if (each.in === "path") target = target.replace(`{${each.name}}`, encodeURIComponent(input.value));
      else if (input.value !== "" && each.in === "header") headers[each.name] = input.value;
      else if (input.value !== "") query.set(each.name, input.value);
    }
    if (query.size) target += `?${query}`;
    result.hidden = false;
    try {
      const answer = await ask(target, {
        method: method.toUpperCase(),
        body: text?.value,
        headers,
      });
      result.textContent = `${answer.status} ${answer.statusText}\n${await answer.text()}`;
    } catch (error) {
      result.textContent = String(error);
    }
  };
  const canTry = !("text/event-stream" in (about.responses["200"]?.content || {}));
  const answer = Object.entries(about.responses).find(([status]) => status !== "default");
  const shape = kindOf(Object.values(answer[1].content || {})[0]?.schema, schemas);
  return make(
    "details", {},
    make("summary", {}, make("b", { className: "method", textContent: method.toUpperCase() }), make("code", { textContent: path }), ` ${plain(about.summary)}`),
    about.description ? make("p", { textContent: plain(about.description) }) : null,
    ...inputs.map(({ each, input }) =>
      make("label", {}, make("code", { textContent: each.name }), input, make("small", { textContent: each.description || "" }))),
    body ? make("pre", { textContent: kindOf(body.schema, schemas) }) : null,
    text,
    make("p", { textContent: `Returns ${answer[0]}${shape ? ":" : "."}` }),
    shape ? make("pre", { textContent: shape }) : null,
    canTry ? button : null,
    result,
  );
}

async function show() {
  const description = await api("GET", "/openapi.json");
  const groups = new Map();
  for (const [path, methods] of Object.entries(description.paths)) {
    for (const [method, about] of Object.entries(methods)) {
      const tag = about.tags[0];
      if (!groups.has(tag)) groups.set(tag, []);
      groups.get(tag).push(operation(method, path, about, description.components.schemas));
    }
  }
  const main = document.getElementById("docs");
  main.replaceChildren(...[...groups].map(([tag, all]) => make("section", {}, make("h2", { textContent: tag }), ...all)));
}

show();
document.getElementById("identity").onsubmit = (event) => {
  event.preventDefault();
  const { token } = event.target.elements;
  if (token.value) keepCredential("", token.value);
  else forgetCredential();
  token.value = "";
};
