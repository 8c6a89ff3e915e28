// A cluster with TLS and users.

import { deepEqual, equal, match, throws } from "node:assert/strict";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { it } from "node:test";
import { credentialsFromFiles } from "rangedb/node";
import { cli, freeAddress, newFolder, Server, startScript, waitUntil } from "../../support/launcher.mjs";

/** Runs in a process of its own, because Node reads NODE_EXTRA_CA_CERTS at its start. */
const CALLER = `
  import { Client } from "rangedb";
  const { ADDRESS, KEY } = process.env;
  const outcome = (call) => call.then(() => "ok", (error) => error.name);
  const admin = new Client(ADDRESS, { apiKey: "\\ufeff" + KEY + "\\r\\n" });
  await admin.put("own/a", "1");
  const headers = { Authorization: "Bearer " + KEY, "Content-Type": "application/json" };
  const create = (path, body) => fetch("https://" + ADDRESS + path, { method: "PUT", headers, body: JSON.stringify(body) });
  const login = { username: "ann", password: "correct horse" };
  await create("/auth/roles/own", { grants: ["write:own/", "read:shared/"] });
  await create("/auth/users/ann", { password: login.password, roles: ["own"] });

  let [logins, isSpoilt] = [0, false];
  const spoiling = (url, init) => {
    // A gateway refuses the first request of a client, to name its cluster, before it looks at the password.
    const isFirst = init.headers["Rangedb-Expected-Cluster"] === "unknown";
    if (url.endsWith("/auth/login") && !isFirst) [logins, isSpoilt] = [logins + 1, false];
    return fetch(url, isSpoilt ? { ...init, headers: { Authorization: "Bearer no.longer.valid" } } : init);
  };
  const ann = new Client(ADDRESS, { login, fetch: spoiling });
  const outcomes = await Promise.all([ann.put("own/b", "2"), ann.lock("own/job"), ann.get("other")].map(outcome));
  outcomes.push(...(await Promise.all([ann.get("other"), ann.get("own/a")].map(outcome))));
  isSpoilt = true;
  outcomes.push((await ann.getMany(["own/b", "shared/a"]))[0], logins);
  outcomes.push(await outcome(new Client(ADDRESS, { apiKey: async () => KEY }).count()));
  outcomes.push(await outcome(new Client("https://" + ADDRESS).get("own/a")));
  outcomes.push(await outcome(new Client(ADDRESS, { login: { ...login, password: "wrong horse" } }).get("own/a")));
  console.log(JSON.stringify(outcomes));
`;

const UNTRUSTING = `
  import { Client } from "rangedb";
  const db = new Client("https://" + process.env.ADDRESS, { timeoutMs: 3000 });
  await db.get("a").catch((error) => console.log(error.message));
`;

it("uses API keys and logins over TLS", async (test) => {
  const folder = newFolder();
  const [authority, certs, keyFile] = ["authority", "certs", "placement/first-admin-key"].map((name) =>
    join(folder, name),
  );
  await cli("cert", "create-ca", "--certs-dir", authority);
  await cli("cert", "create-node", "--certs-dir", authority, "--out", certs);
  const [placement, ADDRESS] = [await freeAddress(), await freeAddress()];
  const start = (kind, listen, http, ...args) => {
    const server = new Server(
      `rangedb-${kind}`,
      "--listen",
      listen,
      "--http-listen",
      http,
      "--certs-dir",
      certs,
      ...args,
    );
    test.after(() => server.kill());
  };
  start("placement", placement, "127.0.0.1:0", "--data-dir", join(folder, "placement"));
  start(
    "storage-node",
    await freeAddress(),
    "127.0.0.1:0",
    "--data-dir",
    join(folder, "node"),
    "--placement",
    placement,
  );
  start("gateway", await freeAddress(), ADDRESS, "--placement", placement);
  const isReady = () =>
    existsSync(keyFile) &&
    cli("health", ADDRESS, "--certs-dir", certs).then(
      () => true,
      () => false,
    );
  await waitUntil("the start of a gateway with TLS", isReady);

  const KEY = readFileSync(keyFile, "utf8").trim();
  const caller = startScript(CALLER, { ADDRESS, KEY, NODE_EXTRA_CA_CERTS: join(certs, "ca.crt") });
  const [denied, refused] = ["PermissionDeniedError", ["NotAuthenticatedError", "NotAuthenticatedError"]];
  deepEqual(JSON.parse(await caller.line()), ["ok", "ok", denied, denied, "ok", "2", 2, "ok", ...refused]);
  equal(await caller.exited, 0, "a held lock does not keep a program running");
  // On a slow machine the last attempt may time out instead.
  const refusal = async () => {
    const message = await startScript(UNTRUSTING, { ADDRESS }).line();
    return !/within \d+ ms/.test(message) && String(message);
  };
  match(await waitUntil("the refusal of the certificate", refusal), /NODE_EXTRA_CA_CERTS/);
});

it("reads a key file by its byte order mark, and refuses other bytes", async () => {
  const certsDir = newFolder();
  await cli("cert", "create-ca", "--certs-dir", certsDir);
  const keyIn = (bytes) => {
    const apiKeyFile = join(certsDir, "key");
    writeFileSync(apiKeyFile, bytes);
    return credentialsFromFiles({ certsDir, apiKeyFile }).apiKey();
  };
  const wide = (text) => Buffer.from(text, "utf16le");
  const saved = "\ufeffrdb_a\r\n";
  for (const bytes of [Buffer.from(saved), wide(saved), wide(saved).swap16()]) equal(keyIn(bytes), "rdb_a");
  for (const bytes of [wide("rdb_a"), Buffer.from("rdb_\xe9", "latin1")])
    throws(() => keyIn(bytes), /save it as UTF-8/);
});
