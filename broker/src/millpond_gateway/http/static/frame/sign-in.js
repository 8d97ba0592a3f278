// The form for signing in, and signing out.
import { Field } from "./actions.js";
import { api, forgetCredential, hasCredential, keepCredential } from "./api.js";
import { html, useLayoutEffect, useRef, useState } from "./libraries.js";
import { refresh, useData } from "./loading.js";
import { Notice, Page } from "./parts.js";
import { goToProvider, issuedToken, returnFromProvider, revokeIssuedToken, takeStored } from "./provider.js";
import { toast } from "./toasts.js";

const PROBLEM = "millpond-sign-in-problem"; // what the form says after a reload
// Read when the page loads, so that a form that appears just before the reload cannot take it.
let pendingProblem = takeStored(PROBLEM);

export async function finishSignIn() {
  try {
    await returnFromProvider();
  } catch (error) {
    // With Back, somebody who is signed in can reach an old answer of the provider.
    if (!hasCredential()) pendingProblem = error.message;
  }
}

export async function signOut() {
  forgetCredential();
  try {
    await revokeIssuedToken();
  } catch (error) {
    const problem = `You are signed out of this tab, but your token may stay valid until it expires. ${error.message}`;
    if (error.status !== 401) sessionStorage.setItem(PROBLEM, problem);
  }
  location.reload(); // so that nothing of what this user saw stays in memory
}

export function CopyToken({ me }) {
  const copied = "Copied. Set MILLPOND_TOKEN to this token. It is valid until this session ends.";
  const copy = () => navigator.clipboard.writeText(issuedToken()).then(() => toast(copied), (error) => toast(error.message, "bad"));
  const isFromProvider = issuedToken() && me?.name.includes(":"); // local names have no colon
  return isFromProvider && html`<button type="button" class="small copy-token" onClick=${copy}>Copy token for the command line</button>`;
}

export function SignIn() {
  const [refusal, setRefusal] = useState(() => pendingProblem ?? (hasCredential() ? "Your credentials are no longer valid." : null));
  const offered = useData("/v1/sign-in", {}, { every: 0 });
  const providers = offered.data?.providers ?? [];
  const form = useRef();
  useLayoutEffect(() => form.current.elements.secret.focus(), []);
  async function onSubmit(event) {
    event.preventDefault();
    pendingProblem = null; // kept until the user acts, since the form can be mounted twice
    const { user, secret } = event.target.elements;
    keepCredential(user.value.trim(), secret.value);
    try {
      await api("GET", "/v1/me");
      refresh();
    } catch (error) {
      forgetCredential();
      setRefusal(error.status === 401 ? "Invalid token or password." : error.message);
    }
  }
  const choose = (provider) => goToProvider(provider).catch((error) => setRefusal(error.message));
  return html`
    <main class="sign-in">
      <form class="card" ref=${form} onSubmit=${onSubmit}>
        <span class="brand">millpond</span>
        <${Page} title="Sign in" />
        ${refusal && html`<${Notice} tone="bad">${refusal}<//>`}
        ${offered.error && html`<${Notice} tone="warn">Could not load identity providers: ${offered.error.message}<//>`}
        ${providers.map((each) => html`<button type="button" class="primary" onClick=${() => choose(each)}>Sign in with ${each.name}</button>`)}
        ${providers.length > 0 && html`<small class="or">or</small>`}
        <${Field} label="Token or password" name="secret" type="password" autocomplete="current-password" required />
        <${Field} label="User" name="user" autocomplete="username" hint="Leave blank when using a token." />
        <button class=${providers.length > 0 ? "" : "primary"}>Sign in</button>
      </form>
    </main>`;
}
