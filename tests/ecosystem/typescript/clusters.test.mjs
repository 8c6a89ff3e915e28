// A client refuses endpoints of two clusters while both answer, and follows a cluster that has been replaced.

import { equal, ok, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, InvalidArgumentError, OutcomeUnknownError } from "rangedb";
import { database, newPrefix, startDatabase, waitUntil } from "../../support/launcher.mjs";
import { losingAnswer } from "./lossy.mjs";

const timeoutMs = 20_000;
const isRefusal = (error) => error instanceof InvalidArgumentError && error.message.includes("different clusters");

describe("clusters", () => {
  it("refuses two while both answer, and warns when one replaces the other", async (test) => {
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
    const warnings = [];
    const note = ({ message }) => warnings.push(message);
    process.on("warning", note);
    test.after(() => process.off("warning", note));
    equal(await moved.get(key), undefined);
    await moved.put(key, "old");
    target = shared.url;
    equal(await moved.get(key), undefined);
    await waitUntil("the warning", () => warnings.some((it) => it.includes("has been replaced")), { limitMs: 5000 });

    await other.kill();
    await mixed.put(key, "one");
    ok(await moved.get(key));
  });

  it("keeps a write that may have been applied in its cluster", async (test) => {
    const [own, other] = [await database(), await startDatabase()];
    test.after(() => other.kill());
    const second = new Client(other.url, { timeoutMs });
    const writes = {
      "PUT /keys": (db, key) => db.put(key, "2"),
      "POST /transactions/commit": (db, key) => db.batch({ [key]: "2" }),
    };
    for (const change of ["replaced", "followed", "mixed"]) {
      for (const [route, write] of Object.entries(writes)) {
        const key = newPrefix();
        const urls = change === "mixed" ? [own.url, other.url] : [own.url];
        let [moved, last] = [undefined, undefined];
        const send = losingAnswer(route, async () => {
          moved = urls.find((url) => url !== last) ?? last;
          if (change === "followed") await db.get(key);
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
