// The figures of three servers are true, or absent.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { cli, freeAddress, newFolder, Server } from "../../support/launcher.mjs";
import { open, shows, startBrowser, until } from "./harness.mjs";

const servers = [];
while (servers.length < 3) {
  const [peer, grpc, http, etcd] = await Promise.all([1, 2, 3, 4].map(freeAddress));
  servers.push({ peer, grpc, http, etcd });
}
for (const server of servers) {
  const words = ["server", "--cluster-init", "--peers", `${servers.map((it) => it.peer)}`, "--data-dir", newFolder()];
  const addresses = ["--peer-address", server.peer, "--client-address", server.grpc, "--http-listen", server.http];
  server.process = new Server("rangedb-cli", ...words, ...addresses, "--etcd-listen", server.etcd);
}
after(() => Promise.all(servers.map((it) => it.process.kill())));
await until("the servers are ready", () => servers.every((it) => it.process.output.includes("ready grpc=")));
const admin = (...words) => cli("--endpoints", `${servers.map((it) => it.grpc)}`, "admin", ...words);
const browser = await startBrowser();

async function openConsole(t, { http }) {
  const page = await open(t, browser, `http://${http}/console/`);
  await shows(page, "#summary", "3 of 3 servers responding");
  return page;
}

/** Repeats a call until an element shows a rate above zero. */
const counts = (element, address, path, body) =>
  until(`${path} is counted`, async () => {
    const headers = { "Content-Type": "application/json" };
    const answer = await fetch(`http://${address}/${path}`, { method: "POST", headers, body: JSON.stringify(body) });
    assert.ok(answer.ok, await answer.text());
    return Number.parseFloat(await element.textContent()) > 0;
  });

async function rateOfGateway(page, name) {
  await page.click("#source >> text=This gateway");
  const rate = page.locator(".chart", { hasText: "Requests a second" }).locator("span", { hasText: name });
  await rate.locator("b", { hasText: /^0$/ }).waitFor();
  return rate.locator("b");
}

test("queries count as reads", async (t) => {
  const [server] = servers;
  const page = await openConsole(t, server);
  const query = { sql: 'SELECT count(*) FROM "orders/"' };
  await counts(await rateOfGateway(page, "reads"), server.http, "query", query);
  await counts(page.locator("#figures div", { hasText: "Reads/s" }).locator("dd"), server.http, "query", query);
});

test("calls of the etcd port count, also those that neither read nor write", async (t) => {
  const [server] = servers;
  const page = await openConsole(t, server);
  await counts(await rateOfGateway(page, "writes"), server.etcd, "v3/kv/put", { key: btoa("k") });
  await counts(await rateOfGateway(page, "all"), server.etcd, "v3/cluster/member/list", {});
});

test("when the leader of placement dies, no console shows a false figure", async (t) => {
  const { address } = JSON.parse(await admin("placement", "list")).find((it) => it.role === "leader");
  const [leader, other] = [true, false].map((isLeader) => servers.find((it) => (it.peer === address) === isLeader));
  const [own, page] = [await openConsole(t, leader), await openConsole(t, other)];
  await shows(own, "#range-window", "range");
  await leader.process.kill();

  await t.test("its own console says that it is gone", async () => {
    for (const section of ["health", "ranges", "backups"]) await shows(own, `#${section} .stale`, "Stale since");
    const [text] = await own.locator("#cluster").allInnerTexts();
    assert.doesNotMatch(text, /responding|3\/3|leader|healthy|Nothing is moving|requests\/s/i);
    assert.match(text, /The server of this console does not respond/);
    assert.equal(await own.locator("canvas:visible").count(), 0);
  });

  await t.test("its disk is not known to the others", async () => {
    await page.locator("#processes tr", { hasText: "leader", hasNotText: address }).waitFor();
    const disk = page.locator("#processes tr", { hasText: `Server ${address}` }).locator("td >> nth=2");
    assert.equal(await disk.textContent(), "not known");
    const listed = JSON.parse(await admin("servers", "list")).find((it) => it.address === address);
    assert.equal(listed.used_bytes, null);
  });
});
