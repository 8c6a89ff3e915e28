// The section Replication, in a source and in its standby.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync } from "node:fs";
import { tmpdir } from "node:os";
import { after, test } from "node:test";
import { CLI, cli, GRPC, HTTP, open, PLAIN_ENVIRONMENT, shows, startBrowser, until } from "./harness.mjs";

const moved = (address, distance) => address.replace(/\d+$/, (port) => Number(port) + distance);

async function startDev(distance) {
  const [grpc, http] = [GRPC, HTTP].map((address) => moved(address, distance));
  const words = ["dev", "--data-dir", mkdtempSync(`${tmpdir()}/dev-`), "--listen", grpc, "--http-listen", http];
  const server = spawn(CLI, words, { env: PLAIN_ENVIRONMENT, stdio: "ignore" });
  process.on("exit", () => server.kill("SIGKILL"));
  after(() => server.kill() && once(server, "exit"));
  await until("dev is ready", async () => (await fetch(`http://${http}/health/ready`).catch(() => null))?.ok);
  const replication = (...command) => cli(["--endpoints", grpc, "admin", "replication", ...command]);
  return { grpc, url: `http://${http}/console/`, replication, server };
}

const [source, standby] = await Promise.all([startDev(0), startDev(10)]);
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

  source.server.kill("SIGKILL");
  await shows(page, "#links .error", "cannot be reached");
  await shows(page, "#findings", "behind its source");
  await standby.replication("promote", "orders");
  await shows(page, "#links li", /promoted.*has the source's writes up to/);
});
