// A login through Keycloak, by the manual's recipe. `cargo xtask console keycloak` runs it in a network namespace of its own.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { cpSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { launch } from "./browser";

const [weft = "", distribution = ""] = process.argv.slice(2);
const ISSUER = "https://localhost:8443/realms/staff";
const CONSOLE = "https://127.0.0.1:7443";
const TIMEOUT_MS = 240_000;

const dir = mkdtempSync(`${tmpdir()}/weft-keycloak-`);
process.chdir(dir);
const run = (program: string, line: string) => execFileSync(program, line.split(" "), { stdio: "pipe" });

/** Starts a server until this process ends, and waits for a line of its log. */
function start(program: string, line: string, ready: RegExp): Promise<void> {
  const child = spawn(program, line.split(" "));
  process.prependListener("exit", () => child.kill("SIGKILL"));
  let log = "";
  return new Promise((resolve, reject) => {
    for (const stream of [child.stdout, child.stderr]) {
      stream.on("data", (text) => {
        log += text;
        if (ready.test(log)) resolve();
      });
    }
    child.on("exit", () => reject(new Error(log)));
    setTimeout(() => reject(new Error(log)), TIMEOUT_MS).unref();
  });
}

process.on("exit", () => rmSync(dir, { recursive: true, maxRetries: 5 }));
const user = (name: string, realmRoles: string[]) => ({
  username: name,
  enabled: true,
  email: `${name}@example.com`,
  emailVerified: true,
  firstName: name,
  lastName: name,
  credentials: [{ type: "password", value: name }],
  realmRoles,
});
const roles = {
  name: "realm roles",
  protocol: "openid-connect",
  protocolMapper: "oidc-usermodel-realm-role-mapper",
  config: { "claim.name": "realm_access.roles", multivalued: "true", "id.token.claim": "true" },
};
const realm = {
  realm: "staff",
  enabled: true,
  accessTokenLifespan: 5,
  // A refresh token counts once.
  revokeRefreshToken: true,
  roles: { realm: [{ name: "platform" }] },
  users: [user("ann", ["platform"]), user("bob", [])],
  clients: [{ clientId: "weft", secret: "s3", redirectUris: [`${CONSOLE}/auth/callback`], protocolMappers: [roles] }],
};
cpSync(distribution, "keycloak", { recursive: true });
mkdirSync("keycloak/data/import", { recursive: true });
writeFileSync("keycloak/data/import/staff-realm.json", JSON.stringify(realm));
const names = "-subj /CN=localhost -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE";
run("openssl", `req -x509 -newkey rsa:2048 -nodes ${names} -keyout tls.key -out tls.crt`);
const tls = `--https-certificate-file=${dir}/tls.crt --https-certificate-key-file=${dir}/tls.key`;
await start("keycloak/bin/kc.sh", `start-dev --import-realm ${tls}`, /Listening on/);

writeFileSync("secret", "s3");
const access = [{ group: "platform", access: "admin" }];
const recipe = { username_claim: "email", groups_claim: "realm_access.roles", client_secret_file: "secret" };
writeFileSync("oidc.yaml", JSON.stringify({ issuer: ISSUER, audience: "weft", ca: "tls.crt", access, ...recipe }));
run(weft, "init --dir ca --mesh demo");
run(weft, "cert issue --ca ca --role lead --name a --out lead");
const group =
  "--name a --data data --credentials lead --listen 127.0.0.1:7000 --mesh ca/mesh.json --peer a=127.0.0.1:7000";
await start(weft, `lead ${group} --listen-tokens 127.0.0.1:7443 --oidc oidc.yaml`, /a leader is elected/);

const browser = await launch();
async function logIn(name: string) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  await page.goto(CONSOLE);
  await page.getByRole("link", { name: "Log in with single sign-on" }).click();
  await page.locator("#username").fill(name);
  await page.locator("#password").fill(name);
  await page.locator("#kc-login").click();
  return page;
}

await (await logIn("bob")).getByText("oidc:bob@example.com has no access").waitFor();
console.log("ok: a user without a role is told so");

const first = await logIn("ann");
await first.getByText("ann@example.com").waitFor();
console.log("ok: a realm role gives access");

const tabs = [first, await first.context().newPage()];
await tabs[1]?.goto(CONSOLE);
for (const round of [1, 2]) {
  const renewals = tabs.map((tab) => tab.waitForResponse((it) => it.url().includes("/v1/") && it.status() === 401));
  await Promise.any(renewals);
  await Promise.all(tabs.map((tab) => tab.waitForResponse((it) => it.url().includes("/v1/") && it.ok())));
  for (const tab of tabs) {
    assert.equal(await tab.getByText("Log in to Weft").count(), 0);
  }
  console.log(`ok: two tabs outlive token ${round}`);
}
await browser.close();
process.exit();
