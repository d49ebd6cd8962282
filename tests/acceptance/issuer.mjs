// An OpenID Connect issuer on loopback for test_identity.py. It makes new keys at each start, and prints its URL.
//
//   node issuer.mjs DIRECTORY_WITH_NODE_MODULES PORT CERTIFICATE KEY
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";

const [modules, port, cert, key] = process.argv.slice(2);
const { default: Provider } = await import(createRequire(`${modules}/`).resolve("oidc-provider"));
const server = createServer({ cert: readFileSync(cert), key: readFileSync(key) }).listen(port, "127.0.0.1");
await once(server, "listening");
const url = `https://localhost:${server.address().port}`;

const kinds = [["rsa", { modulusLength: 2048 }], ["ec", { namedCurve: "P-256" }], ["ed25519"]];
const jwk = (kind) => ({ ...generateKeyPairSync(...kind).privateKey.export({ format: "jwk" }), kid: randomUUID() });
const client = { client_secret: "secret", grant_types: ["client_credentials"], redirect_uris: [], response_types: [] };
const provider = new Provider(url, {
  jwks: { keys: kinds.map(jwk) },
  clients: ["checkout", "ann", "stranger"].map((client_id) => ({ client_id, ...client })),
  extraTokenClaims: (_, token) => ({ groups: token.clientId === "ann" ? ["analysts"] : [] }),
  ttl: { ClientCredentials: 3600 },
  features: {
    devInteractions: { enabled: false },
    clientCredentials: { enabled: true },
    resourceIndicators: {
      getResourceServerInfo: (request, audience) => ({
        audience,
        scope: "",
        accessTokenFormat: "jwt",
        jwt: { sign: { alg: request.get("algorithm") } },
      }),
    },
  },
});
server.on("request", provider.callback());
console.log(url);
