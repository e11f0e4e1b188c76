// Runs `oidc-provider` over HTTPS with a private CA, for the tests of this crate and of the web UI.
//
// Usage: node provider.mjs DIRECTORY [REDIRECT_URI...]. It writes `ca.pem` and `secret` there, and prints `issuer URL`.
// To imitate another provider, write `deviations.json` there. See `deviate`.

import { execFileSync } from "node:child_process";
import { createHmac, generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import https from "node:https";
import { createRequire } from "node:module";
import { join } from "node:path";

const require = createRequire(join(process.env.BERTH_TEST_OIDC_PROVIDER, "index.js"));
const { default: Provider } = await import(require.resolve("oidc-provider"));

const GROUPS = { ann: ["staff", "engineers"], olga: ["platform"], guest: ["visitors"] };
const SECRET = "a secret with spaces & symbols";
const SIGN_IN_PAGE = '<!doctype html><form><label>User <input name="user"></label><button>Continue</button></form>';

process.chdir(process.argv[2]);
const openssl = (line) => execFileSync("openssl", line.split(" "), { stdio: "pipe" });
const newCertificate = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2";
openssl(`${newCertificate} -subj /CN=ca -keyout ca.key -out ca.pem`);
openssl(
  `${newCertificate} -subj /CN=provider -keyout provider.key -out provider.pem -CA ca.pem -CAkey ca.key ` +
    "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
);
fs.writeFileSync("secret", `${SECRET}\n`);

const server = https.createServer({ key: fs.readFileSync("provider.key"), cert: fs.readFileSync("provider.pem") });
await once(server.listen(0, "127.0.0.1"), "listening");
const issuer = `https://127.0.0.1:${server.address().port}`;

/** Creates a provider with a new signing key. */
function createProvider() {
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const key = privateKey.export({ format: "jwk" });
  // A native client may be redirected to any port on the loopback interface.
  const redirects = ["http://localhost/sso", "http://127.0.0.1/sso", ...process.argv.slice(3)];
  const client = { application_type: "native", redirect_uris: redirects };
  const created = new Provider(issuer, {
    clients: [
      { ...client, client_id: "berth", client_secret: SECRET },
      { ...client, client_id: "post", client_secret: SECRET, token_endpoint_auth_method: "client_secret_post" },
      { ...client, client_id: "public", token_endpoint_auth_method: "none" },
    ],
    jwks: { keys: [{ ...key, kid: randomUUID() }] },
    cookies: { keys: [randomUUID()] },
    pkce: { required: () => true },
    claims: { profile: ["preferred_username", "groups"] },
    conformIdTokenClaims: false,
    features: { devInteractions: { enabled: false } },
    findAccount: (_, accountId) => ({
      accountId,
      claims: () => ({ sub: accountId, preferred_username: `${accountId}@example.org`, groups: GROUPS[accountId] }),
    }),
  });
  created.use(async (context, next) => {
    await next();
    deviate(context, privateKey);
  });
  return created;
}

/**
 * Overrides fields of the provider's `metadata`, of its token `response`, and of the ID token's `header` and `claims`.
 * The token is signed again, unless `forged` is set.
 */
function deviate({ path, body }, privateKey) {
  if (!fs.existsSync("deviations.json")) return;
  const deviations = JSON.parse(fs.readFileSync("deviations.json"));
  if (path === "/.well-known/openid-configuration") Object.assign(body, deviations.metadata);
  if (!body?.id_token) return;

  const [header, claims, original] = body.id_token.split(".");
  const override = (part, fields) =>
    Buffer.from(JSON.stringify({ ...JSON.parse(Buffer.from(part, "base64url")), ...fields })).toString("base64url");
  const input = `${override(header, deviations.header)}.${override(claims, deviations.claims)}`;
  const signatures = {
    RS256: sign("sha256", Buffer.from(input), privateKey).toString("base64url"),
    HS256: createHmac("sha256", SECRET).update(input).digest("base64url"),
    none: "",
  };
  const signature = deviations.forged ? original : signatures[deviations.header?.alg ?? "RS256"];
  Object.assign(body, deviations.response, { id_token: `${input}.${signature}` });
}

/** Asks for a user name, unless the request has a `login_hint`, and consents on that user's behalf. */
async function interact(request, response, url) {
  const { params } = await provider.interactionDetails(request, response);
  const accountId = params.login_hint ?? url.searchParams.get("user");
  if (!accountId) return response.writeHead(200, { "content-type": "text/html" }).end(SIGN_IN_PAGE);
  if (!GROUPS[accountId]) return provider.interactionFinished(request, response, { error: "access_denied" });
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const result = { login: { accountId }, consent: { grantId: await grant.save() } };
  await provider.interactionFinished(request, response, result);
}

let provider = createProvider();
server.on("request", (request, response) => {
  const url = new URL(request.url, issuer);
  if (url.pathname.startsWith("/interaction/")) return interact(request, response, url);
  if (url.pathname !== "/rotate-keys") return provider.callback()(request, response);
  provider = createProvider();
  response.end();
});

// Exit with the test, even if it is killed.
process.stdin.on("end", () => process.exit()).resume();
console.log(`issuer ${issuer}`);
