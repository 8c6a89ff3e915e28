// A client refuses endpoints of two clusters while both answer, and stays with its cluster if that is replaced.

import { equal, ok, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, InvalidArgumentError, OutcomeUnknownError } from "rangedb";
import { database, newPrefix, startDatabase } from "../../support/launcher.mjs";
import { losingAnswer } from "./lossy.mjs";

const timeoutMs = 20_000;
const isRefusal = (error) => error instanceof InvalidArgumentError && error.message.includes("different clusters");

describe("clusters", () => {
  it("refuses two while both answer, and one that replaces its own", async (test) => {
    const [shared, other, key] = [await database(), await startDatabase(), `${newPrefix()}key`];
    test.after(() => other.kill());
    // A client passes over a gateway that is slow to name its cluster. Without that limit both always answer.
    const patient = (url, init) => fetch(url, url.endsWith("/auth/whoami") ? { ...init, signal: null } : init);
    const mixed = new Client([shared.url, other.url], { timeoutMs, fetch: patient });
    await rejects(mixed.put(key, "mixed"), isRefusal);
    await rejects(mixed.get(key), isRefusal);
    await rejects(async () => (await mixed.watch({ prefix: key })).close(), isRefusal);

    // The same address leads to one cluster, and then to the other.
    let target = other.url;
    const moved = new Client(other.url, {
      timeoutMs,
      fetch: (url, init) => fetch(url.replace(other.url, target), init),
    });
    equal(await moved.get(key), undefined);
    await moved.put(key, "old");
    target = shared.url;
    const isReplaced = (error) => error instanceof InvalidArgumentError && error.message.includes("has been replaced");
    await rejects(moved.get(key), isReplaced);
    await rejects(moved.increment(key), isReplaced);
    await rejects(
      moved.transact((txn) => txn.put(key, "new")),
      isReplaced,
    );
    target = other.url;
    equal(await moved.get(key), "old");

    await other.kill();
    await mixed.put(key, "one", { ifAbsent: true });
  });

  it("keeps a write that may have been applied in its cluster", async (test) => {
    const [own, other] = [await database(), await startDatabase()];
    test.after(() => other.kill());
    const second = new Client(other.url, { timeoutMs });
    const writes = {
      "PUT /keys": (db, key) => db.put(key, "2"),
      "POST /transactions/commit": (db, key) => db.batch({ [key]: "2" }),
    };
    for (const change of ["replaced", "mixed"]) {
      for (const [route, write] of Object.entries(writes)) {
        const key = newPrefix();
        const urls = change === "mixed" ? [own.url, other.url] : [own.url];
        let [moved, last] = [undefined, undefined];
        const send = losingAnswer(route, async () => {
          moved = urls.find((url) => url !== last) ?? last;
        });
        // All addresses lead to one cluster until the answer is lost. Then the next one leads to the other.
        const moving = (url, init) => {
          last = new URL(url).origin;
          return send(url.replace(last, last === moved ? other.url : own.url), init);
        };
        const db = new Client(urls, { timeoutMs, fetch: moving });
        const error = await write(db, key).catch((thrown) => thrown);
        ok(error instanceof OutcomeUnknownError, `${change}, ${route}: ${error}`);
        await rejects(error.resolve(), OutcomeUnknownError);
        equal(await second.get(key), undefined);
        moved = undefined;
        equal(await error.resolve(), (await db.getEntry(key)).version);
      }
    }
  });
});
