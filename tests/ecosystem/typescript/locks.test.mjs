// Locks and elections under faults. The scenarios have their plain behaviour.

import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, LockLostError } from "rangedb";
import { database, newPrefix, startScript, waitUntil } from "../../support/launcher.mjs";
import { losingAnswer, lossy } from "./lossy.mjs";

async function connect(test, options) {
  const db = new Client((await database()).url, options);
  test.after(() => db.close());
  return [db, newPrefix()];
}

/** Pauses itself inside a guarded transaction, after all checks of the client: only the commit is left. */
const PAUSED_HOLDER = `
  import { Client } from "rangedb";
  const { URL, PREFIX } = process.env;
  const outcome = (write) => write.then(() => "written", (error) => error.code);
  let lock, first, wasPaused;
  // A slow machine may lose the lock before the pause.
  for (let ttlMs = 2000; !wasPaused && ttlMs < 60_000; ttlMs *= 2) {
    lock = await new Client(URL).lock(PREFIX, { ttlMs });
    first = await outcome(lock.transact((txn) => {
      txn.put(PREFIX + "data", "old holder");
      console.log(String(lock.token));
      wasPaused = process.kill(process.pid, "SIGSTOP");
    }));
  }
  const outcomes = [first, await outcome(lock.put(PREFIX + "data", "old holder"))];
  outcomes.push(await outcome(lock.release()));
  console.log(JSON.stringify([...outcomes, lock.held, lock.signal.aborted]));
`;

describe("locks", { concurrency: true }, () => {
  it("refuses the guarded writes of a holder that was paused beyond its time", async (test) => {
    const [db, p] = await connect(test);
    const holder = startScript(PAUSED_HOLDER, { URL: (await database()).url, PREFIX: p });
    test.after(() => holder.child.kill("SIGKILL"));
    const oldToken = BigInt(await holder.line());
    const lock = await db.lock(p);
    ok(lock.token > oldToken);
    // The new holder writes another key, so only the guard can refuse the commit.
    await lock.put(`${p}other`, "new holder");
    holder.child.kill("SIGCONT");
    deepEqual(JSON.parse(await holder.line()), ["lock_lost", "lock_lost", "lock_lost", false, true]);
    equal(await holder.exited, 0);
    equal(await db.get(`${p}data`), undefined);
    await lock.put(`${p}other`, "still the holder");
  });

  it("lets contenders in one after another", async (test) => {
    const [db, p] = await connect(test);
    const tokens = [];
    const contend = async () => {
      const lock = await db.lock(p);
      tokens.push(lock.token);
      await lock.put(`${p}count`, String(Number((await db.get(`${p}count`)) ?? 0) + 1));
      await lock[Symbol.asyncDispose]();
    };
    await Promise.all(Array.from({ length: 12 }, contend));
    equal(await db.get(`${p}count`), "12");
    ok(tokens.every((token, index) => index === 0 || token > tokens[index - 1]));
  });

  it("keeps a lock whose renewal has lost its answer", async (test) => {
    // A slow machine loses a short lock rightly.
    for (let ttlMs = 4500; ; ttlMs *= 2) {
      let renewals = 0;
      const [db, p] = await connect(test, {
        fetch: lossy((route) => route === "PATCH /keys" && renewals++ === 0 && "answer"),
      });
      const lock = await db.lock(p, { ttlMs });
      const watch = await db.watch({ key: `${p}/.lock/lease`, after: lock.token });
      try {
        equal((await watch.next()).value.kind, "put");
        equal((await watch.next()).value.kind, "put");
        await lock.put(`${p}data`, "1");
        return;
      } catch (error) {
        if (lock.held || ttlMs > 20_000) throw error;
      }
    }
  });

  it("signals the loss of a lock that cannot be renewed", async (test) => {
    const [db, p] = await connect(test, { fetch: lossy((route) => route === "PATCH /keys" && "request") });
    const lock = await db.lock(p, { ttlMs: 1500 });
    await waitUntil("the loss", () => lock.signal.aborted);
    ok(lock.signal.reason instanceof LockLostError && !lock.held);
    await rejects(lock.delete(`${p}data`), LockLostError);
  });

  it("frees a lock that an aborted call has taken", async (test) => {
    const stop = new AbortController();
    const [db, p] = await connect(test, { fetch: losingAnswer("POST /batch", () => stop.abort()) });
    await rejects(db.lock(p, { ttlMs: 600_000, signal: stop.signal }), { name: "AbortError" });
    await db.lock(p, { timeoutMs: 60_000 });
  });

  it("notices a release without a watch", async (test) => {
    let watches = 0;
    const refusing = (url, init) =>
      url.includes("/watch") && ++watches ? new Response("", { status: 404 }) : fetch(url, init);
    const [db, p] = await connect(test, { fetch: refusing });
    const first = await db.lock(p, { ttlMs: 600_000 });
    const second = db.lock(p, { timeoutMs: 60_000 });
    await waitUntil("the refusal of the watch", () => watches > 0);
    await first.release();
    ok((await second).token > first.token);
  });

  it("shows each leader of an election", async (test) => {
    const [db, p] = await connect(test);
    const election = db.elect(p);
    const leaders = election.observe();
    const next = async () => (await leaders.next()).value;
    equal(await next(), undefined);
    for (const value of ["ann", "bob"]) {
      const leadership = await election.campaign(value);
      deepEqual(await next(), { value, token: leadership.token });
      await leadership.resign();
      equal(await next(), undefined);
    }
    await leaders.return();
  });
});
