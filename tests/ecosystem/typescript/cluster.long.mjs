// A cluster of separate processes, whose leader and gateway are killed under load.

import { deepEqual, equal, ok } from "node:assert/strict";
import { it } from "node:test";
import { Client, OutcomeUnknownError } from "rangedb";
import { cli, freeAddress, newFolder, Server, startGateway, waitUntil } from "../../support/launcher.mjs";

const CLIENTS = 64;
/** The number of increments before and after each kill. */
const INCREMENTS = 500;

async function startCluster() {
  const placement = await freeAddress();
  const start = (kind, address, ...args) => {
    const listen = ["--listen", address, "--http-listen", "127.0.0.1:0", "--data-dir", newFolder()];
    return Object.assign(new Server(`rangedb-${kind}`, ...listen, ...args), { address });
  };
  start("placement", placement);
  const nodes = [];
  while (nodes.length < 3) nodes.push(start("storage-node", await freeAddress(), "--placement", placement));
  const gateways = [await startGateway(placement), await startGateway(placement)];
  const list = async (what) => JSON.parse(await cli("--endpoints", gateways[1].grpc, "admin", what, "list"));
  const findLeader = async () => {
    const [range] = await list("ranges");
    if (range?.replicas.filter(({ role }) => role === "voter").length !== 3) return undefined;
    const leader = (await list("nodes")).find(({ node_id }) => node_id === range.leader_node_id);
    return nodes.find(({ address }) => address === leader?.address);
  };
  return { gateways, leader: () => waitUntil("a range with three voters and a leader", findLeader) };
}

it("counts each increment of 64 clients once while the leader and a gateway are killed", async () => {
  const { gateways, leader } = await startCluster();
  await leader();
  const sums = [];
  let isRunning = true;
  const resolve = (error) =>
    error instanceof OutcomeUnknownError ? error.resolve().catch(resolve) : ok(error.retryable, error);
  const count = async () => {
    const db = new Client(gateways.map(({ url }) => url));
    while (isRunning) {
      const sum = await db.increment("count").catch(resolve);
      if (sum !== undefined) sums.push(Number(sum));
    }
  };
  const progress = (from = sums.length) => waitUntil("more increments", () => sums.length >= from + INCREMENTS);
  const kill = async () => {
    await progress();
    await (await leader()).kill();
    await progress();
    await gateways[0].kill();
    await progress();
  };
  const stop = () => {
    isRunning = false;
  };
  await Promise.all([kill().finally(stop), ...Array.from({ length: CLIENTS }, count)]);
  equal(await new Client(gateways[1].url).get("count"), String(sums.length));
  deepEqual(
    sums.sort((a, b) => a - b),
    sums.map((_, index) => index + 1),
  );
});
