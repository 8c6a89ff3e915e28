// Starts and ends the processes of all JavaScript tests, on free loopback ports.

import { ok } from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { randomInt, randomUUID } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, openSync, readFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

const WAIT_MS_MAX = 120_000;
// The settings of the caller must not affect the programs.
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("RANGEDB_")));
const children = new Set();
process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
});
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

export const newFolder = () => mkdtempSync(join(tmpdir(), "rangedb-"));
export const newPrefix = () => `${randomUUID()}/`;

/** Waits until `condition` returns a true value, and returns that. */
export async function waitUntil(what, condition, { limitMs = WAIT_MS_MAX, pauseMs = 20 } = {}) {
  for (const deadline = Date.now() + limitMs; ; await setTimeout(pauseMs)) {
    const found = await condition();
    if (found) return found;
    ok(Date.now() < deadline, `timed out after ${limitMs} ms: ${what}`);
  }
}

// The ports of launcher.py. They are below those that the system gives out, which another process could get before the
// server has started.
const PORTS = 2500;
const FIRST_PORT = 15_000 + PORTS * Number(process.env.RANGEDB_TEST_SLOT ?? 0);
let portOffset = randomInt(PORTS);

export function freeAddress() {
  return waitUntil("a free port", async () => {
    const port = FIRST_PORT + (portOffset++ % PORTS);
    const probe = createServer().listen(port, "127.0.0.1");
    if (!(await once(probe, "listening").catch(() => false))) return undefined;
    await once(probe.close(), "close");
    return `127.0.0.1:${port}`;
  });
}

/** The output of `rangedb-cli`. */
export async function runCli(args, variables = {}) {
  const program = join(process.env.RANGEDB_BIN_DIR, "rangedb-cli");
  const { stdout } = await promisify(execFile)(program, args, { env: { ...env, ...variables }, maxBuffer: 64 << 20 });
  return stdout;
}

export const cli = (...args) => runCli(["--output", "json", ...args]);

/** A program from the folder `RANGEDB_BIN_DIR`, with its output in a file. It ends with the tests at the latest. */
export class Server {
  constructor(program, ...args) {
    this.log = join(newFolder(), "log");
    const output = openSync(this.log, "w");
    this.child = spawn(join(process.env.RANGEDB_BIN_DIR, program), args, { env, stdio: ["ignore", output, output] });
    this.child.unref();
    children.add(this.child);
  }

  get output() {
    const text = readFileSync(this.log, "utf8");
    ok(this.child.exitCode === null, `it has exited:\n${text.slice(-4000)}`);
    return text;
  }

  async kill(signal = "SIGKILL") {
    this.child.ref();
    if (this.child.kill(signal)) await once(this.child, "exit");
  }
}

/** A complete database in one process. */
export async function startDatabase(...args) {
  const listen = ["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"];
  const server = new Server("rangedb-cli", "dev", "--data-dir", join(newFolder(), "data"), ...listen, ...args);
  const ready = () => /^ready grpc=(\S+) .*http=(\S+).*\n/m.exec(server.output);
  const [, grpc, http] = await waitUntil("the start of the database", ready);
  const members = JSON.parse(await cli("--endpoints", grpc, "admin", "placement", "list"));
  return Object.assign(server, { grpc, url: `http://${http}`, placement: members[0].address });
}

let shared;

/** The database that most tests share. */
export function database() {
  shared ??= startDatabase();
  return shared;
}

export async function startGateway(placement, ...args) {
  const [grpc, http] = [await freeAddress(), await freeAddress()];
  const server = new Server(
    "rangedb-gateway",
    "--listen",
    grpc,
    "--http-listen",
    http,
    "--placement",
    placement,
    ...args,
  );
  const ready = () =>
    server.output !== undefined &&
    fetch(`http://${http}/health/ready`).then(
      ({ ok }) => ok,
      () => false,
    );
  await waitUntil("the start of a gateway", ready);
  return Object.assign(server, { grpc, url: `http://${http}` });
}

/** Two more gateways of the shared database, for a test that may kill them. */
export async function twoGateways(test) {
  const { placement } = await database();
  const both = await Promise.all([startGateway(placement), startGateway(placement)]);
  test.after(() => Promise.all(both.map((gateway) => gateway.kill())));
  return both;
}

/** Runs a module in another Node process. `line()` returns its next line of output. */
export function startScript(source, variables = {}) {
  const options = { env: { ...env, ...variables }, stdio: ["pipe", "pipe", "inherit"] };
  const child = spawn(process.execPath, ["--input-type", "module", "--eval", source], options);
  children.add(child);
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  const exited = once(child, "exit").then(([code]) => code);
  return { child, exited, line: async () => (await lines.next()).value };
}
