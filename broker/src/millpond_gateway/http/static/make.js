// What both pages share. Texts become text nodes: nothing that a message holds is ever markup.
export function make(tag, fields = {}, ...children) {
  const node = document.createElement(tag);
  Object.assign(node, fields);
  node.append(...children.filter((child) => child !== null && child !== undefined));
  return node;
}

const TOKEN = "millpond-token"; // kept until the browser's tab is closed

// Like fetch, but with the token of the page's user. A field asks for one if it is needed.
export async function ask(path, options = {}) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const answer = await fetch(path, { ...options, headers });
  if (answer.status === 401) document.getElementById("identity").hidden = false;
  return answer;
}

export function askWhoItIs(then) {
  const form = document.getElementById("identity");
  form.hidden = !sessionStorage.getItem(TOKEN);
  form.onsubmit = (event) => {
    event.preventDefault();
    if (form.token.value) sessionStorage.setItem(TOKEN, form.token.value);
    else sessionStorage.removeItem(TOKEN);
    form.token.value = "";
    then();
  };
}

export async function call(path, options = {}) {
  const answer = await ask(path, options);
  const found = answer.status === 204 ? null : await answer.json();
  if (!answer.ok) throw new Error(found.error.message);
  return found;
}

// The messages of an answer. Their numbers keep all digits, in browsers that can do that.
export async function messagesOf(path) {
  const answer = await ask(path);
  const text = await answer.text();
  if (!answer.ok) throw new Error(JSON.parse(text).error.message);
  return JSON.parse(text, (_, value, about) => {
    const isExact = typeof value !== "number" || !about?.source || !JSON.rawJSON || String(value) === about.source;
    return isExact ? value : JSON.rawJSON(about.source);
  });
}
