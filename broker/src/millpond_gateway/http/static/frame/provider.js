// Signing in at an identity provider: OpenID Connect's code flow with PKCE. It ends with an ordinary token of the cluster.
//
// A broker redeems the code, so the console never gets the provider's JWT. It sets no cookie.
import { go } from "./address.js";
import { api, forgetCredential, keepCredential } from "./api.js";

const ATTEMPT = "millpond-sign-in"; // kept while this tab is at the provider
const ISSUED = "millpond-issued"; // the token that signing out revokes; one that was typed in stays valid
const REVOKE_SECONDS_MAX = 10;
const REDIRECT_URI = location.origin + location.pathname; // the console's own address, also behind a proxy

const base64url = (bytes) => btoa(String.fromCharCode(...new Uint8Array(bytes))).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
const randomText = () => base64url(crypto.getRandomValues(new Uint8Array(32)));

export function takeStored(key) {
  const found = sessionStorage.getItem(key);
  sessionStorage.removeItem(key);
  return found;
}

// `provider` is an item of /v1/sign-in.
export async function goToProvider(provider) {
  if (!isSecureContext) throw new Error(`To sign in with ${provider.name}, open the console over HTTPS.`);
  const [state, nonce, verifier] = [randomText(), randomText(), randomText()];
  const query = {
    response_type: "code",
    client_id: provider.client_id,
    redirect_uri: REDIRECT_URI,
    scope: provider.scopes.join(" "),
    state,
    nonce,
    code_challenge: base64url(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier))),
    code_challenge_method: "S256",
  };
  const target = new URL(provider.authorization_endpoint); // it may have a query of its own
  for (const [name, value] of Object.entries(query)) target.searchParams.set(name, value);
  sessionStorage.setItem(ATTEMPT, JSON.stringify({ provider, state, nonce, verifier, page: location.hash }));
  forgetCredential();
  location.assign(target);
}

// If the address has a provider's answer, signs in and goes to the page that was asked for. Throws the reason if that fails.
export async function returnFromProvider() {
  const answer = Object.fromEntries(new URLSearchParams(location.search));
  if (!answer.code && !answer.error) return;
  const { provider, state, nonce, verifier, page = "" } = JSON.parse(takeStored(ATTEMPT)) ?? {};
  go(REDIRECT_URI + page, { replace: true }); // so that a reload does not send the code again
  if (!state || answer.state !== state) throw new Error("This sign-in was not started in this tab, or has expired. Sign in again.");
  // One provider's code must never be sent to another (RFC 9207).
  if (answer.iss && answer.iss !== provider.url) throw new Error(`The response came from ${answer.iss}, not from ${provider.name}.`);
  // A provider may publish scopes that this client is not allowed to request. The least important one is last.
  if (answer.error === "invalid_scope" && provider.scopes.length > 1) return goToProvider({ ...provider, scopes: provider.scopes.slice(0, -1) });
  if (answer.error) {
    const reason = answer.error_description ? `${answer.error_description} (${answer.error})` : answer.error;
    throw new Error(`${provider.name} rejected the sign-in: ${reason}`);
  }
  const body = { issuer: provider.name, code: answer.code, verifier, nonce, redirect_uri: REDIRECT_URI };
  try {
    const { token } = await api("POST", "/v1/sign-in", { body });
    keepCredential("", token);
    sessionStorage.setItem(ISSUED, token);
  } catch (error) {
    throw new Error(`Signing in with ${provider.name} failed: ${error.facts?.reason ?? error.message}`);
  }
}

export const issuedToken = () => sessionStorage.getItem(ISSUED);

// Revokes the token that a sign-in has given this tab, if there is one. Throws ApiError.
export async function revokeIssuedToken() {
  const token = takeStored(ISSUED);
  if (token) await api("POST", "/v1/sign-in/revoke", { body: { token }, seconds: REVOKE_SECONDS_MAX });
}
