// Calls that are made at the same moment share a request, and each still ends by itself.

import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { once } from "node:events";
import { createServer, request } from "node:http";
import { connect as connectHttp2 } from "node:http2";
import { buffer } from "node:stream/consumers";
import { describe, it } from "node:test";
import { Client, OutcomeUnknownError, PermissionDeniedError, UnavailableError } from "rangedb";
import { database, newPrefix, startScript, waitUntil } from "../../support/launcher.mjs";

const CALLERS = 64;
const LARGE = "x".repeat(8 << 20);
const timeoutMs = 60_000;

const all = (count, call) => Promise.all(Array.from({ length: count }, (_, number) => call(number)));

/**
 * A client with default settings behind a proxy. Each element of `seen` has the `route` of a request, and the names of its
 * `operations`. `proxy.before` may delay a request, or return a status to answer with.
 */
async function connect(test) {
  const [target, seen, proxy] = [(await database()).url, [], { before: () => {} }];
  const server = createServer(async (incoming, outgoing) => {
    const [{ url, method, headers }, body] = [incoming, await buffer(incoming)];
    const route = `${method} ${url.replace(/\?.*/, "").replace(/^(\/keys|\/increment)\/.*/, "$1")}`;
    const names = (operation) => String(Object.keys(operation).filter((name) => name !== "timeout_ms"));
    const operations = url === "/share" ? JSON.parse(body).operations.map(names) : [];
    const noted = { route, operations, headers, closed: once(outgoing, "close") };
    // A client asks for a current version before a write if its last one is old.
    if (route !== "POST /transactions" || body.length > 0) seen.push(noted);
    const status = await proxy.before(noted);
    if (status) return outgoing.writeHead(status).end();
    const answer = (it) => it.pipe(outgoing.writeHead(it.statusCode, it.headers));
    request(target + url, { method, headers }, answer).end(body);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const db = new Client(`http://127.0.0.1:${server.address().port}`, { timeoutMs });
  test.after(() => [db.close(), server.close().closeAllConnections()]);
  const p = newPrefix();
  await db.put(`${p}a`, "1");
  seen.length = 0;
  return { db, p, seen, proxy };
}

const summaryOf = (seen) => seen.splice(0).map(({ route, operations }) => operations.join(" ") || route);

/** Locks a short key in a pessimistic transaction, which only gRPC has. Returns the function that releases it. */
async function lockKey(test, key) {
  const session = connectHttp2(`http://${(await database()).grpc}`);
  const field = (number, bytes) => {
    const length = bytes.length < 128 ? [bytes.length] : [128 | (bytes.length % 128), bytes.length >> 7];
    return Buffer.concat([Buffer.of(8 * number + 2, ...length), bytes]);
  };
  /** Returns the token of the response. */
  const call = async (name, ...fields) => {
    const [message, prefix] = [Buffer.concat(fields), Buffer.alloc(5)];
    prefix.writeUInt32BE(message.length, 1);
    const headers = { ":method": "POST", "content-type": "application/grpc", te: "trailers" };
    const stream = session.request({ ...headers, ":path": `/rangedb.v1.Transactions/${name}` });
    const response = (await buffer(stream.end(Buffer.concat([prefix, message])))).subarray(prefix.length + 1);
    const [start, length] = response[0] < 128 ? [1, response[0]] : [2, response[0] - 128 + 128 * response[1]];
    return response.subarray(start, start + length);
  };
  const write = Buffer.concat([field(1, Buffer.from(key)), field(2, Buffer.from("locked"))]);
  const token = await call("Acquire", field(1, await call("Begin", Buffer.of(0x10, 1))), field(2, write));
  ok(token.length > 0, "the key is not locked");
  const renewals = setInterval(() => call("Renew", field(1, token)), 500);
  test.after(() => [clearInterval(renewals), session.close()]);
  return () => call("Rollback", field(1, token));
}

describe("sharing", { concurrency: false }, () => {
  it("sends the calls of one moment as one request, and a lone call by its own route", async (test) => {
    const { db, p, seen } = await connect(test);
    await db.batch({ [`${p}b`]: Uint8Array.of(0xff), [`${p}gone`]: "" }, { ttlMs: 600_000 });
    const { version } = await db.getEntry(`${p}a`);
    deepEqual(summaryOf(seen), ["POST /transactions", "POST /transactions/commit", "GET /keys"]);
    const [text, binary, many, page] = await Promise.all([
      db.get(`${p}a`, { at: version }),
      db.getEntry(`${p}b`),
      db.getMany([`${p}a`, `${p}none`]),
      db.range({ prefix: p, limit: 2, keysOnly: true }).toArray(),
    ]);
    deepEqual([text, binary.valueBytes, binary.ttlMs > 0, many], ["1", Uint8Array.of(0xff), true, ["1", undefined]]);
    deepEqual(
      page.map(({ key, value }) => key + value),
      [`${p}a`, `${p}b`],
    );
    const [written, sum, , refused] = await Promise.all([
      db.put(`${p}c`, "é", { ttlMs: 600_000 }),
      db.increment(`${p}d`, 2n ** 62n + 1n),
      db.delete(`${p}gone`),
      db.put(`${p}a`, "2", { ifAbsent: true }).catch((error) => error),
    ]);
    deepEqual(summaryOf(seen), ["get get get_many range", "put increment delete put"]);
    deepEqual([sum, refused.code, refused.version], [2n ** 62n + 1n, "condition_failed", version]);
    const [entry, gone] = await db.getEntries([`${p}c`, `${p}gone`]);
    deepEqual([entry.value, entry.version, entry.ttlMs > 0, gone], ["é", written, true, undefined]);
  });

  it("makes at most a quarter of the requests for many callers", async (test) => {
    const { db, p, seen } = await connect(test);
    const transfer = (key) =>
      db.transact(async (txn) => {
        const [from, to] = await txn.getMany([key, `${key}/to`]);
        txn.put(key, String(from - 1));
        txn.put(`${key}/to`, String(Number(to ?? 0) + 1));
      });
    const rounds = 4;
    for (const [call, singleRequests] of [
      [(key) => db.put(key, "10"), 1],
      [async (key) => equal(await db.get(key), "10"), 1],
      [transfer, 2],
    ]) {
      await all(CALLERS, async (number) => {
        for (let round = 0; round < rounds; round++) await call(p + number);
      });
      const [requests, calls] = [seen.splice(0).length, CALLERS * rounds];
      test.diagnostic(`${requests} requests for ${calls} calls`);
      ok(requests <= (calls * singleRequests) / 4, `${requests} requests: ${call}`);
    }
    deepEqual(await db.getMany([`${p}0`, `${p}0/to`]), ["6", "4"]);
  });

  it("limits a list, and sends a large write by its own route", async (test) => {
    const { db, p, seen } = await connect(test);
    await all(300, (number) => db.get(p + number));
    await all(20, (number) => db.put(p + number, "v".repeat(number < 2 ? 17_000 : 16_000)));
    const lengths = seen.map(({ operations }) => operations.length).sort((a, b) => a - b);
    deepEqual(lengths, [0, 0, 2, 16, 44, 256]);
  });

  it("begins a transaction with its first read", async (test) => {
    const { db, p, seen } = await connect(test);
    const keys = Array.from({ length: 1000 }, (_, number) => p + number);
    const commit = "POST /transactions/commit";
    for (const [read, expected] of [
      [(txn) => txn.getMany([`${p}a`, `${p}b`]), ["begin,get_many", commit]],
      [(txn) => txn.get(`${p}a`).then(() => txn.getMany(keys)), ["begin,get", "get_many", commit]],
      [(txn) => txn.range({ prefix: p }).toArray(), ["begin,range", commit]],
      [(txn) => all(3, (number) => txn.get(p + number)), ["begin,get", "get get", commit]],
      [(txn) => rejects(txn.withoutConflict().get("_/reserved"), PermissionDeniedError), ["begin,get", commit]],
      [() => {}, ["POST /transactions", commit]],
    ]) {
      await db.transact(async (txn) => {
        await read(txn);
        txn.put(`${p}b`, "written");
      });
      deepEqual(summaryOf(seen), expected, String(read));
    }
  });

  it("begins a transaction before its function reads through the client", async (test) => {
    const [{ db, p }, rival] = [await connect(test), new Client((await database()).url)];
    test.after(() => rival.close());
    for (const [key, read] of [
      [`${p}plain`, (key) => db.get(key)],
      [`${p}nested`, (key) => db.transact((inner) => inner.get(key))],
    ]) {
      const seen = [];
      await db.transact(async (txn) => {
        seen.push(Number((await read(key)) ?? 0));
        if (seen.length === 1) await rival.increment(key, 10);
        txn.put(key, String(seen.at(-1) + 1));
      });
      deepEqual([seen, await db.get(key)], [[0, 10], "11"], key);
    }
  });

  it("reads on at the same version after a page that is full", async (test) => {
    const { db, p, seen, proxy } = await connect(test);
    const [keys, rival] = [[0, 1, 2].map((number) => `${p}large/${number}`), new Client((await database()).url)];
    for (const key of keys) await db.put(key, LARGE.slice(0, 3 << 20));
    seen.length = 0;
    proxy.before = async ({ route }) => void (route === "GET /keys" && (await rival.delete(keys[0])));
    const query = { prefix: `${p}large/`, limit: 10, reverse: true };
    const [entries] = await Promise.all([db.range(query).toArray(), db.get(p)]);
    deepEqual(summaryOf(seen).slice(0, 2), ["range get", "GET /keys"]);
    deepEqual(
      entries.map(({ key }) => key),
      keys.reverse(),
    );
  });

  it("delays no call by a put that waits for a lock", async (test) => {
    const { db, p, seen } = await connect(test);
    const [release, order] = [await lockKey(test, `${p}locked`), []];
    const waiting = db.put(`${p}locked`, "later").then(() => order.push("waiting"));
    await Promise.all([db.get(`${p}a`), db.put(`${p}b`, "2")]);
    await waitUntil("the put is sent alone", () => seen.length > 1);
    order.push("others");
    await release();
    await waiting;
    deepEqual(
      [order, summaryOf(seen).sort()],
      [
        ["others", "waiting"],
        ["PUT /keys", "put get put"],
      ],
    );
    equal(await db.get(`${p}locked`), "later");
  });

  it("delays no call by a get or a put of 8 MiB", async (test) => {
    const { db, p, seen, proxy } = await connect(test);
    await db.put(`${p}large`, LARGE);
    const order = [];
    const [large] = await Promise.all(["large", "a"].map((key) => db.get(p + key).finally(() => order.push(key))));
    deepEqual([order, large === LARGE], [["a", "large"], true]);
    equal(seen.at(-1).route, "GET /keys", "the large value was sent as JSON");
    // The upload does not end before the small calls have.
    proxy.before = async ({ route }) => void (route === "PUT /keys" && (await small));
    const written = db.put(`${p}large`, LARGE);
    const small = Promise.all([db.put(`${p}b`, "2"), db.put(`${p}c`, "3")]);
    ok((await written) > (await small)[0]);
  });

  it("ends a call at its own timeout, abort or refusal, and leaves the others", async (test) => {
    const { db, p, seen, proxy } = await connect(test);
    const [stop, held] = [new AbortController(), Promise.withResolvers()];
    proxy.before = ({ route }) => {
      if (route === "POST /share") stop.abort(new Error("enough"));
      return route === "POST /share" ? held.promise : undefined;
    };
    const dropped = new AbortController();
    const others = Promise.all([db.get(`${p}a`), rejects(db.get("_/reserved"), PermissionDeniedError)]);
    const ended = Promise.all([
      rejects(db.get(`${p}a`, { timeoutMs: 1000 }), UnavailableError),
      rejects(db.get(`${p}a`, { signal: stop.signal }), { message: "enough" }),
      rejects(db.range({ prefix: p, limit: 1, signal: dropped.signal }).toArray(), { name: "AbortError" }),
    ]);
    dropped.abort();
    await ended;
    held.resolve();
    equal((await others)[0], "1");
    deepEqual(summaryOf(seen), ["get get get get"]);
  });

  it("cancels a request that nobody waits for, and resolves its writes once", async (test) => {
    const { db, p, seen, proxy } = await connect(test);
    const stop = new AbortController();
    proxy.before = async ({ route, closed }) => {
      if (route !== "POST /share") return;
      stop.abort();
      await closed;
    };
    const errors = await all(2, () => db.increment(`${p}a`, 1, { signal: stop.signal }).catch((error) => error));
    ok(errors.every((error) => error instanceof OutcomeUnknownError));
    await seen[0].closed;
    deepEqual((await Promise.all(errors.map((error) => error.resolve()))).sort(), [2n, 3n]);
    deepEqual(summaryOf(seen), ["increment increment", "POST /increment", "POST /increment"]);
  });

  it("sends separate calls to a gateway without the route", async (test) => {
    const { db, p, seen, proxy } = await connect(test);
    proxy.before = ({ route }) => route === "POST /share" && 404;
    deepEqual((await all(2, () => db.increment(`${p}a`))).sort(), [2n, 3n]);
    deepEqual(summaryOf(seen), ["increment increment", "POST /increment", "POST /increment"]);
    deepEqual(await db.transact((txn) => txn.getMany([`${p}a`, `${p}b`])), ["3", undefined]);
    deepEqual(await db.getMany([`${p}a`, `${p}b`]), ["3", undefined]);
    deepEqual(summaryOf(seen), ["POST /transactions", "GET /keys", "GET /keys", "POST /batch"]);
  });

  it("reads keys one by one whose values do not fit into one answer", async () => {
    const [{ url }, p] = [await database(), newPrefix()];
    const refusing = async (address, init) => {
      const response = await fetch(address, init);
      if (!(response.ok && init.body?.includes("get_many"))) return response;
      const [{ begun }] = (await response.json()).results;
      const results = [{ index: 0, begun, error: { code: "too_large", detail: "", retry: "never" } }];
      return new Response(`${JSON.stringify({ results })}\n`, { headers: { "Content-Type": "application/x-ndjson" } });
    };
    const db = new Client(url, { timeoutMs, fetch: refusing });
    await db.put(`${p}a`, "1");
    deepEqual(await db.transact((txn) => txn.getMany([`${p}a`, `${p}b`])), ["1", undefined]);
  });

  it("shares a request only among calls with the same credentials", async () => {
    const [lists, keys] = [[], ["a", "b", "a", "b"]];
    const noting = (url, init) => {
      const { Authorization, ...headers } = init.headers;
      const isSent = url.endsWith("/share") && headers["Rangedb-Expected-Cluster"] !== "unknown";
      if (isSent) lists.push([Authorization, ...JSON.parse(init.body).operations.map(({ get }) => get.key)]);
      return fetch(url, { ...init, headers });
    };
    const db = new Client((await database()).url, { timeoutMs, fetch: noting, apiKey: () => keys.shift() });
    await all(4, (number) => db.get(`key${number}`));
    deepEqual(lists.sort(), [
      ["Bearer a", "key0", "key2"],
      ["Bearer b", "key1", "key3"],
    ]);
  });
});

describe("the transport in Node", () => {
  it("takes no part of a value for the whole if a proxy sends no length", async (test) => {
    const server = createServer(({ socket }) => socket.write('HTTP/1.0 200 OK\r\nETag: "1"\r\n\r\nhalf'));
    await once(server.listen(0, "127.0.0.1"), "listening");
    test.after(() => server.close().closeAllConnections());
    await using db = new Client(`http://127.0.0.1:${server.address().port}`);
    await rejects(db.get("key", { timeoutMs: 500 }), UnavailableError);
  });

  it("is node:http, unless the environment has a proxy or the program has replaced fetch", async (test) => {
    const { db, p, seen } = await connect(test);
    await db.get(p);
    equal(seen[0].headers["user-agent"], undefined);

    const [{ url }, proxied] = [await database(), []];
    const proxy = createServer((_, outgoing) => outgoing.writeHead(404, { Proxied: proxied.push(1) }).end());
    proxy.on("connect", (_, socket) => socket.end(`HTTP/1.1 403 No\r\nProxied: ${proxied.push(1)}\r\n\r\n`));
    await once(proxy.listen(0, "127.0.0.1"), "listening");
    test.after(() => proxy.close().closeAllConnections());
    const outcomeOf = (statement, variables) => {
      const source = `
        import { Client } from "rangedb";
        ${statement}
        console.log(await new Client("${url}", { timeoutMs: 2000 }).get("${p}a").catch(String));`;
      return startScript(source, variables).line();
    };
    const address = `http://127.0.0.1:${proxy.address().port}`;
    const variables = { NODE_USE_ENV_PROXY: "1", http_proxy: address, HTTP_PROXY: address, no_proxy: "", NO_PROXY: "" };
    match(await outcomeOf("", variables), /Error/);
    ok(proxied.length > 0);
    equal(
      await outcomeOf(`globalThis.fetch = async () => new Response("mock", { headers: { ETag: '"1"' } });`),
      "mock",
    );
  });
});

describe("POST /share", () => {
  const post = async (body, headers) => {
    const init = { method: "POST", headers: { "Content-Type": "application/json", ...headers }, body };
    return fetch(`${(await database()).url}/share`, init);
  };
  const list = (...operations) => JSON.stringify({ operations });

  it("gives each operation the answer of its own route", async () => {
    const [key, { url }] = [newPrefix(), await database()];
    const conditions = [{ key, exists: true }];
    const response = await post(
      list(
        { put: { key: `${key}a`, value: "", if_version: "7" } },
        { batch: { writes: [{ op: "put", key: `${key}b`, value: "" }] } },
        { batch: { conditions, otherwise: [{ op: "get", key }] } },
      ),
    );
    const lines = (await response.text()).trimEnd().split("\n");
    const results = lines.flatMap((line) => JSON.parse(line).results).sort((a, b) => a.index - b.index);
    const single = await fetch(`${url}/keys/${key}a`, { method: "PUT", headers: { "If-Match": '"7"' } });
    deepEqual(results[0], { index: 0, error: await single.json() });
    equal(results[1].version, String((await new Client(url).getEntry(`${key}b`)).version));
    const { version, ...conditional } = results[2].conditional;
    deepEqual(conditional, { succeeded: false, current: [null], values: [null] });

    const short = await post(list({ get: { key } }));
    const text = '{"results":[{"index":0,"values":[null]}]}\n';
    deepEqual([await short.text(), short.headers.get("Content-Length")], [text, String(text.length)]);
  });

  it("refuses a bad list as a whole, and says why", async () => {
    const key = newPrefix();
    const put = { put: { key, value: "v" } };
    for (const [body, status, words, headers] of [
      ["{}", 400, /missing field `operations`/],
      ["[]", 400, /expected an object/],
      [list(put, {}), 400, /operation 1: .*name one of `get`/],
      [list(put, { ...put, begin: {} }), 400, /operation 1: .*`begin` stands alone/],
      [list(put, { get: { key_base64: "!" } }), 400, /operation 1: .*not valid base64/],
      [list(put, { get: { kye: key } }), 400, /unknown field `kye`/],
      [list(...Array(1001).fill(put)), 400, /more than 1000 operations/],
      [list({ put: { key, value: LARGE.slice(0, 1 << 20) } }), 413, /at most 1048576/],
      [list(put), 400, /member `id`/, { "Idempotency-Key": "a" }],
      [list(put), 415, /application\/json/, { "Content-Type": "text/plain" }],
    ]) {
      const problem = await (await post(body, headers)).json();
      deepEqual([problem.status, problem.retry], [status, "never"], problem.detail);
      match(problem.detail, words);
    }
    equal(await new Client((await database()).url).get(key), undefined);
  });
});
