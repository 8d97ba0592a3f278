// An identity provider on loopback, and a proxy that serves a gateway under /millpond/. It prints both addresses.
// Arguments: the gateway's origin, and the secret of the client "confidential". Any password is right.
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer, request } from "node:http";
import Provider from "oidc-provider";

const PREFIX = "/millpond";
const [gateway, secret] = process.argv.slice(-2);

async function listen(server) {
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

function forward(asked, answer) {
  if (!asked.url.startsWith(`${PREFIX}/`)) return answer.writeHead(404).end();
  const passed = request(gateway, { path: asked.url.slice(PREFIX.length), method: asked.method, headers: asked.headers });
  passed.on("response", (got) => got.pipe(answer.writeHead(got.statusCode, got.headers)));
  passed.on("error", () => answer.destroy());
  asked.pipe(passed);
}

const proxy = (await listen(createServer(forward))) + PREFIX;
const server = createServer();
const url = await listen(server);
const redirect_uris = [`${gateway}/`, `${proxy}/`];
const provider = new Provider(url, {
  clients: [
    { client_id: "millpond", token_endpoint_auth_method: "none", redirect_uris },
    { client_id: "confidential", client_secret: secret, redirect_uris },
  ],
  pkce: { methods: ["S256"], required: () => true },
  jwks: { keys: [generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" })] },
  cookies: { keys: [randomUUID()] },
  claims: { email: ["email", "email_verified"], groups: ["groups"] },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.com`, email_verified: sub !== "newcomer", groups: [sub === "bob" ? "sales" : "support"] }),
  }),
});
provider.use(async (context, next) => {
  if (context.path === "/favicon.ico") return void (context.status = 204);
  await next();
  // Its pages would load a font from the internet.
  if (typeof context.body === "string") context.body = context.body.replaceAll(/@import url\(.*?\);/g, "");
});
server.on("request", provider.callback());
console.log(JSON.stringify({ url, proxy }));
console.info = console.warn; // nobody reads any further output
