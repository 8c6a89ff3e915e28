// "Log out" against a server with TLS and logins.

import assert from "node:assert/strict";
import { existsSync, readFileSync } from "node:fs";
import { after, test } from "node:test";
import { newFolder, Server } from "../../support/launcher.mjs";
import { cli, GRPC, HTTP, open, PEER, shows, startBrowser, until } from "./harness.mjs";

const folder = newFolder();
await cli(["cert", "create-ca", "--certs-dir", `${folder}/ca`]);
await cli(["cert", "create-node", "--certs-dir", `${folder}/ca`, "--out", `${folder}/certs`]);
const addresses = ["--peer-address", PEER, "--client-address", GRPC, "--http-listen", HTTP];
const words = ["server", "--cluster-init", "--certs-dir", `${folder}/certs`, "--data-dir", `${folder}/data`];
const server = new Server("rangedb-cli", ...words, ...addresses);
after(() => server.kill("SIGTERM"));
const keyFile = `${folder}/data/placement/first-admin-key`;
await until("the server is ready", () => server.output.includes("ready grpc=") && existsSync(keyFile));
const adminKey = readFileSync(keyFile, "utf8").trim();

const PASSWORD = "a long password";
// The browser does not know the authority of this test.
const TRUSTING = { ignoreHTTPSErrors: true };
const browser = await startBrowser();
const { request: api } = await browser.newContext({ ...TRUSTING, baseURL: `https://${HTTP}` });
const user = { password: PASSWORD, roles: ["reader"] };
assert.ok((await api.put("/auth/users/ann", { data: user, headers: { Authorization: `Bearer ${adminKey}` } })).ok());

/** @param {string} token */
const statusOf = async (token) =>
  (await api.get("/auth/whoami", { headers: { Authorization: `Bearer ${token}` } })).status();

/** @param {import("node:test").TestContext} t @param {string} username @param {string} password */
async function logIn(t, username, password) {
  const page = await open(t, browser, `https://${HTTP}/console/#keys`, TRUSTING);
  await page.fill("#username", username);
  await page.fill("#password", password);
  await page.keyboard.press("Enter");
  await page.locator("#navigation").waitFor();
  return { page, token: await page.evaluate(() => sessionStorage.getItem("rangedb-token")) };
}

test("logging out ends the token of this tab, and no other", async (t) => {
  const [{ page, token }, other] = [await logIn(t, "ann", PASSWORD), await logIn(t, "ann", PASSWORD)];
  assert.equal(await statusOf(token), 200);
  await page.click("#log-out");
  await page.locator("#username").waitFor();
  assert.deepEqual([await statusOf(token), await statusOf(other.token)], [401, 200]);

  await other.page.route("**/auth/logout", (route) => route.abort(), { times: 1 });
  await other.page.click("#log-out");
  await shows(other.page, "#connecting", "still logged in");
  await other.page.click("#log-out");
  await other.page.locator("#username").waitFor();
  assert.equal(await statusOf(other.token), 401);
});

test("an API key is only forgotten", async (t) => {
  const { page } = await logIn(t, "", adminKey);
  await page.click("#log-out");
  await page.locator("#username").waitFor();
  assert.equal(await statusOf(adminKey), 200);
});
