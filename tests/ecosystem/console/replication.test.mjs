// The section Replication, in a source and in its standby.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { startDatabase } from "../../support/launcher.mjs";
import { cli, open, shows, startBrowser } from "./harness.mjs";

async function startDev() {
  const server = await startDatabase();
  after(() => server.kill("SIGTERM"));
  const { grpc, url } = server;
  const replication = (...command) => cli(["--endpoints", grpc, "admin", "replication", ...command]);
  return { grpc, url: `${url}/console/`, replication, server };
}

const [source, standby] = await Promise.all([startDev(), startDev()]);
const browser = await startBrowser();

test("links and exports appear with their state, lag and errors", async (t) => {
  const page = await open(t, browser, standby.url);
  await shows(page, "#jobs", "No backup job");
  assert.equal(await page.isVisible("#replication"), false);

  await source.replication("allow", "orders", "--prefix", "<b>orders/");
  await standby.replication("create", "orders", "--from", source.grpc, "--wait");
  await shows(page, "#links li", /following.*link orders <b>orders\/ from .* s behind · read-only/);
  const other = await open(t, browser, source.url);
  await shows(other, "#links li", /exported.*export orders <b>orders\/ to cluster/);

  await source.server.kill();
  await shows(page, "#links .error", "cannot be reached");
  await shows(page, "#findings", "behind its source");
  await standby.replication("promote", "orders", "--yes");
  await shows(page, "#links li", /promoted.*has the source's writes up to/);
});
