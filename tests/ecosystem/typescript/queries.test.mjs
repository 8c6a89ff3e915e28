// Queries: parameters, exact numbers, options, and answers that break off.

import { deepEqual, equal, match, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, InvalidArgumentError, UnavailableError } from "rangedb";
import { database, newPrefix } from "../../support/launcher.mjs";

const BIG = 2n ** 64n + 1n;
const ODD = `x' OR 'a' = 'a" -- \0é😀 12345678901234567890`;

describe("queries", { concurrency: true }, () => {
  it("keeps the types and digits of parameters and cells", async () => {
    const [db, prefix] = [new Client((await database()).url), newPrefix()];
    const binary = Uint8Array.of(...new TextEncoder().encode(prefix), 0xff);
    const numbers = `[9007199254740991,-9007199254740992,0.12345678901234567,{"__proto__":${BIG}}]`;
    await db.put(`${prefix}1`, `{"name":${JSON.stringify(ODD)},"total":${BIG},"numbers":${numbers}}`);
    await db.put(binary, '{"total":1}');
    const count = async (condition, value) =>
      (await db.query(`SELECT count(*) AS n FROM $1 WHERE ${condition}`, [prefix, value])).rows[0].n;
    const counts = [count("name = $2", ODD), count("total = $2", BIG), count("_key = $2", binary)];
    counts.push(count("total IN ($2)", [1, BIG]), count("total = $2", BIG - 1n));
    deepEqual(await Promise.all(counts), [1, 1, 1, 2, 0]);
    await rejects(count("total = $2", "1"), { field: "data", message: /`total` has the type number/ });

    const sql = 'SELECT _key, name AS "__proto__", total, numbers FROM $1';
    const { columns, rows, rowsExamined } = await db.query(sql, [prefix]);
    deepEqual([columns, rowsExamined], [["_key", "__proto__", "total", "numbers"], 2]);
    const exact = [2 ** 53 - 1, -(2n ** 53n), Number("0.12345678901234567"), { ["__proto__"]: BIG }];
    deepEqual(Object.values(rows[0]), [`${prefix}1`, ODD, BIG, exact]);
    equal(await count("_key = $2", rows[1]._key), 1);
  });

  it("reads an old version, and begins again after an answer that breaks off", async () => {
    const ends = ['{"row":[', '{"error":{"code":"range_unavailable","detail":"","retry":"safe"}}\n'];
    const breaking = async (url, init) => {
      const response = await fetch(url, init);
      if (!url.includes("/query") || ends.length === 0) return response;
      return new Response((await response.text()).replace(/\{"end".*/s, ends.pop()));
    };
    const [db, prefix] = [new Client((await database()).url, { fetch: breaking }), newPrefix()];
    const at = await db.put(`${prefix}a`, "1");
    await db.put(`${prefix}a`, "2");
    const { rows, version } = await db.query("SELECT _value FROM $1", [prefix], { at, noIndex: true });
    deepEqual([rows, version, ends], [[{ _value: 1 }], at, []]);
  });

  it("has all rows and the notices in streams and pages", async () => {
    const [db, prefix] = [new Client((await database()).url), newPrefix()];
    for (const n of [1, 2, 3]) await db.put(`${prefix}${n}`, JSON.stringify({ n, pad: "é".repeat(100_000) }));
    const sql = "SELECT n, pad, N FROM $1";
    const { rows, ...summary } = await db.query(sql, [prefix]);
    match(summary.notices[0], /`N`/);
    const [stream, streamed, paged] = [await db.queryStream(sql, [prefix], { at: summary.version }), [], []];
    for await (const row of stream) streamed.push(row);
    deepEqual([streamed, stream.summary], [rows, summary]);
    for (let cursor = ""; cursor !== undefined;) {
      const page = await db.query(`${sql} ORDER BY n DESC LIMIT 2`, [prefix], { cursor });
      paged.push(...page.rows);
      cursor = page.cursor;
    }
    deepEqual(paged.reverse(), rows);
  });

  it("continues a cursor with another limit in the latest data", async () => {
    const [db, prefix] = [new Client((await database()).url), newPrefix()];
    const sql = "SELECT _value AS n FROM $1 ORDER BY n LIMIT $2";
    await db.batch({ [`${prefix}a`]: "1", [`${prefix}b`]: "2" });
    const { cursor } = await db.query(sql, [prefix, 1], { cursor: "", latest: true });
    await db.put(`${prefix}c`, "3");
    deepEqual((await db.query(sql, [prefix, 5], { cursor })).rows, [{ n: 2 }]);
    deepEqual((await db.query(sql, [prefix, 5], { cursor, latest: true })).rows, [{ n: 2 }, { n: 3 }]);
  });

  it("streams rows before the end, and tells a break from an abort and from closing", async () => {
    const { url } = await database();
    for (const end of ["break", "abort", "close"]) {
      const [{ readable, writable }, aborting] = [new TransformStream(), new AbortController()];
      const writer = writable.getWriter();
      writer.write(new TextEncoder().encode('{"columns":["a"],"version":"1"}\n{"row":[1]}\n'));
      const answers = [readable, '{"columns":["a"],"version":"1"}\n'];
      const db = new Client(url, {
        fetch: async (address) => new Response(address.includes("/query") ? answers.shift() : "{}"),
      });
      const stream = await db.queryStream("", [], { signal: aborting.signal });
      const rows = stream[Symbol.asyncIterator]();
      deepEqual((await rows.next()).value, { a: 1 });
      const next = rows.next();
      if (end === "close") {
        stream.close();
        equal((await next).done, true);
      } else if (end === "abort") {
        aborting.abort();
        await rejects(next, { name: "AbortError" });
      } else {
        await Promise.all([writer.close(), rejects(next, UnavailableError)]);
      }
    }
  });

  it("continues a broken stream while that brings the same rows and new ones", async () => {
    const { url } = await database();
    for (const [last, message] of [
      [[1, 2], /cut off/],
      [[1, 3, 4], /other rows/],
    ]) {
      const [results, versions, found] = [[[1], [1, 2], last], [], []];
      const fetch = async (address) => {
        if (!address.includes("/query")) return new Response("{}");
        versions.push(new URL(address).searchParams.get("at"));
        const rows = results.shift().map((cell) => `{"row":[${cell}]}\n`);
        return new Response(`{"columns":["a"],"version":"7"}\n${rows.join("")}`);
      };
      const stream = await new Client(url, { fetch }).queryStream("", [], { maxAgeMs: 1000 });
      const reading = async () => {
        for await (const { a } of stream) found.push(a);
      };
      await rejects(reading, { code: "unavailable", message });
      deepEqual(found, [1, 2]);
      deepEqual(versions, [null, "7", "7"]);
    }
  });

  it("waits for a slow query while its gateway answers, and yields the rows before an error", async () => {
    const { readable, writable } = new TransformStream();
    const writer = writable.getWriter();
    const send = (text) => writer.write(new TextEncoder().encode(text));
    send('{"columns":["a"],"version":"1"}\n');
    let checks = 0;
    const slow = async (url) => {
      if (url.includes("/query")) return new Response(readable);
      if (++checks === 2) send('{"row":[1]}\n{"error":{"code":"too_large","detail":"","retry":"never"}}\n');
      return new Response("{}");
    };
    const stream = await new Client((await database()).url, { fetch: slow }).queryStream("", [], { timeoutMs: 50 });
    const rows = stream[Symbol.asyncIterator]();
    deepEqual((await rows.next()).value, { a: 1 });
    await rejects(rows.next(), InvalidArgumentError);
  });

  it("refuses wrong queries and parameters", async () => {
    const db = new Client((await database()).url);
    await rejects(db.query("SELECT a FROM 'b' UNION"), { field: "sql", message: /^line 1, column 19: .*UNION/ });
    for (const parameters of ["a", [undefined], [Number.NaN], [new Date()], ["\ud800"], ["a", "unused"]]) {
      await rejects(db.query("SELECT * FROM 'b' WHERE a = $1", parameters), InvalidArgumentError);
    }
    await rejects(db.query("SELECT * FROM 'b'", [], { noindex: true }), InvalidArgumentError);
  });
});
