// Runs the scenarios that all clients share. tests/ecosystem/scenarios/README.md describes their steps.

import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { after, before, describe, it } from "node:test";
import * as rangedb from "rangedb";
import { database, newPrefix } from "../../support/launcher.mjs";

class ApplicationError extends Error {}

const SHORT_LOCK_MS = 20_000;
const CALL_LIMIT_MS = 30_000;
/** Of a scenario whose calls did not happen to share a request. */
const RUNS_MAX = 30;
const SCENARIOS = JSON.parse(readFileSync("scenarios.json", "utf8")).filter((it) => !it.except?.typescript);

const ERRORS = {
  condition_failed: rangedb.ConditionFailedError,
  invalid_argument: rangedb.InvalidArgumentError,
  permission_denied: rangedb.PermissionDeniedError,
  not_a_number: rangedb.NotANumberError,
  overflow: rangedb.OverflowError,
  lock_timeout: rangedb.LockTimeoutError,
  lock_lost: rangedb.LockLostError,
  application: ApplicationError,
};

/** Text stays text, so that both forms of arguments are used. */
const data = (form) => (form?.hex === undefined ? form : Buffer.from(form.hex.repeat(form.times ?? 1), "hex"));
const hex = (value) => (value === undefined || value === null ? null : Buffer.from(value).toString("hex"));

/** Records which members of a step are read, because one that is not is unknown to this runner. */
function tracked(step) {
  const unread = new Set(Object.keys(step));
  const get = (target, name) => {
    unread.delete(name);
    return target[name];
  };
  return [new Proxy(step, { get }), () => deepEqual([...unread], [], "unknown members")];
}

/** Starts the process that loses answers. */
async function startProxy(gateway) {
  const child = spawn(process.execPath, ["proxy.mjs", gateway], { stdio: ["pipe", "pipe", "inherit"] });
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  const run = async (step) => {
    child.stdin.write(`${JSON.stringify(step)}\n`);
    const { value: answer } = await lines.next();
    ok(answer === "ok", answer);
  };
  return { url: (await lines.next()).value, run, stop: () => child.stdin.end() };
}

class Scenario {
  prefix = newPrefix();
  versions = new Map();
  handles = new Map();
  arrivals = 0;
  meeting = Promise.withResolvers();
  /** In the context of a transaction's function, the client would refuse the writes. */
  runOutside = AsyncResource.bind((steps) => this.run(steps));

  constructor(db, proxy) {
    this.db = db;
    this.proxy = proxy;
  }

  key(form, absolute) {
    if (form === undefined || absolute) return data(form);
    return typeof form === "string" ? this.prefix + form : Buffer.concat([Buffer.from(this.prefix), data(form)]);
  }

  version(name) {
    ok(name === undefined || this.versions.has(name), `no version ${name}`);
    return this.versions.get(name);
  }

  moment(at) {
    return at === undefined ? {} : { at: this.version(at) };
  }

  condition({ if_version }) {
    return if_version === undefined ? {} : { ifVersion: this.version(if_version) };
  }

  /** `target` is the client or a transaction. */
  async run(steps, target = this.db) {
    for (const plain of steps) {
      const [step, checkRead] = tracked(plain);
      ok(Object.hasOwn(STEPS, step.do), `unknown step ${step.do}`);
      const perform = async () => STEPS[step.do].call(this, step, target);
      if (step.error) {
        ok(Object.hasOwn(ERRORS, step.error), `unknown error ${step.error}`);
        const { version } = step;
        const isExpected = (error) =>
          error instanceof ERRORS[step.error] && (!version || error.version === this.version(version));
        await rejects(perform, isExpected, JSON.stringify(plain));
      } else {
        const version = await perform();
        if (step.save) {
          ok(
            typeof version === "bigint" && [...this.versions.values()].every((earlier) => version > earlier),
            step.save,
          );
          this.versions.set(step.save, version);
        }
      }
      checkRead();
    }
  }

  hold(handle, lock) {
    this.handles.set(handle, lock);
    return lock?.token;
  }
}

const STEPS = {
  put(step, target) {
    const options = target === this.db ? { ifAbsent: step.if_absent, ...this.condition(step) } : {};
    return target.put(this.key(step.key, step.absolute), data(step.value), { ttlMs: step.ttl_ms, ...options });
  },
  delete(step, target) {
    return target.delete(this.key(step.key), this.condition(step));
  },
  set_ttl(step) {
    return this.db.setTtl(this.key(step.key), step.ttl_ms);
  },
  delete_range({ prefix, start, end }) {
    return this.db.deleteRange({ prefix: this.key(prefix), start: this.key(start), end: this.key(end) });
  },
  batch(step) {
    const conditions = step.conditions?.map(({ key, version, value, ...others }) => ({
      key: this.key(key),
      ...(version !== undefined && { version: this.version(version) }),
      ...(value !== undefined && { value: data(value) }),
      ...others,
    }));
    return this.db.batch(
      step.writes.map(([key, value]) => [this.key(key), data(value)]),
      { conditions: conditions ?? [] },
    );
  },
  async get_many(step, target) {
    const keys = step.keys.map((key) => this.key(key));
    const isBinary = step.values.some((value) => value?.hex);
    const found = isBinary ? (await target.getEntries(keys)).map((it) => it?.valueBytes) : await target.getMany(keys);
    deepEqual(found.map(hex), step.values.map(data).map(hex));
  },
  async query({ sql, parameters, rows }) {
    const found = [];
    for await (const row of await this.db.queryStream(sql.replace("PREFIX/", this.prefix), parameters)) found.push(row);
    deepEqual(found, rows);
  },
  async increment({ key, by, ttl_ms, value }) {
    const sum = await this.db.increment(this.key(key), BigInt(by), { ttlMs: ttl_ms });
    if (value !== undefined) equal(sum, BigInt(value));
  },
  async get({ key, value, version, expires, at }, target) {
    const entry = await target.getEntry(this.key(key), this.moment(at));
    equal(hex(entry?.valueBytes), hex(data(value)));
    if (typeof value === "string") equal(entry.value, value);
    if (version) equal(entry.version, this.version(version));
    if (expires !== undefined) equal(entry.ttlMs > 0, expires);
  },
  async range({ prefix, start, end, after_key, limit, reverse, keys_only: keysOnly, entries, at }, target) {
    const bounds = {
      prefix: this.key(prefix),
      start: this.key(start),
      end: this.key(end),
      ...(after_key && { after: this.key(after_key) }),
    };
    const found = await target.range({ ...bounds, limit, reverse, keysOnly, ...this.moment(at) }).toArray();
    deepEqual(
      found.map((entry) => [hex(entry.keyBytes), hex(entry.valueBytes)]),
      entries.map(([key, value]) => [hex(this.key(key)), keysOnly ? "" : hex(data(value))]),
    );
  },
  async count(step) {
    equal(await this.db.count({ prefix: this.key(step.prefix), ...this.moment(step.at) }), step.count);
  },
  async transact({ runs, isolation, guard }) {
    let count = 0;
    const run = (transaction) => this.run(runs[count++] ?? [], transaction);
    const done = guard ? this.handles.get(guard).transact(run) : this.db.transact(run, { isolation });
    await done.finally(() => equal(count, runs.length, "the number of runs"));
  },
  outside(step) {
    return this.runOutside(step.steps);
  },
  fail() {
    throw new ApplicationError();
  },
  async watch({ handle, prefix, key, kinds, after, previous }) {
    const keys = key === undefined ? { prefix: this.key(prefix) } : { key: this.key(key) };
    this.handles.set(handle, await this.db.watch({ ...keys, kinds, after: this.version(after), previous }));
  },
  async changes(step) {
    for (const plain of step.changes) {
      const [{ kind, key, value, version, previous }, checkRead] = tracked(plain);
      const { value: change } = await this.handles.get(step.handle).next();
      deepEqual([change.kind, hex(change.keyBytes)], [kind, hex(this.key(key))]);
      if (value !== undefined) equal(hex(change.valueBytes), hex(data(value)));
      if (version) equal(change.version, this.version(version));
      if (previous !== undefined) equal(hex(change.previous?.valueBytes), hex(data(previous)));
      checkRead();
    }
  },
  async lock({ handle, name, ttl_ms, timeout_ms }) {
    return this.hold(handle, await this.db.lock(this.key(name), { ttlMs: ttl_ms, timeoutMs: timeout_ms }));
  },
  async try_lock({ handle, name, acquired }) {
    const lock = await this.db.tryLock(this.key(name));
    equal(lock !== undefined, acquired);
    return this.hold(handle, lock);
  },
  async elect({ handle, name, value }) {
    return this.hold(handle, await this.db.elect(this.key(name)).campaign(data(value)));
  },
  async leader({ name, value }) {
    equal(hex((await this.db.elect(this.key(name)).leader())?.valueBytes), hex(data(value)));
  },
  release(step) {
    return this.handles.get(step.handle).release();
  },
  meet({ count }) {
    if (++this.arrivals === count) this.meeting.resolve();
    return this.meeting.promise;
  },
  lose({ answers, requests, of }) {
    return this.proxy.run({ do: "lose", answers, requests, of });
  },
  lost({ shared }) {
    return this.proxy.run({ do: "lost", shared });
  },
  together(step) {
    return Promise.all(step.branches.map((steps) => this.run(steps)));
  },
};

/** A starved process loses a short lock rightly. See "Repetitions" in the README of the scenarios. */
async function runPatiently(db, steps) {
  const scenario = new Scenario(db);
  try {
    await scenario.run(steps);
  } catch (error) {
    const short = steps.filter((step) => step.do === "lock" && step.ttl_ms < SHORT_LOCK_MS);
    if (!short.some(({ handle }) => scenario.handles.get(handle)?.held === false)) throw error;
    const longer = steps.map((step) => (step.ttl_ms ? { ...step, ttl_ms: step.ttl_ms * 2 } : step));
    await runPatiently(db, longer);
  }
}

// Tests that run at once share one thread, and use up each other's timeouts.
describe("scenarios", { concurrency: 4 }, () => {
  for (const { name, steps } of SCENARIOS.filter(({ lossy }) => !lossy)) {
    it(name, async (test) => {
      const db = new rangedb.Client((await database()).url);
      test.after(() => db.close());
      await runPatiently(db, steps);
    });
  }
});

describe("scenarios with losses", { concurrency: 1 }, () => {
  let proxy;
  before(async () => {
    proxy = await startProxy((await database()).url);
  });
  after(() => proxy.stop());
  for (const { name, steps } of SCENARIOS.filter(({ lossy }) => lossy)) {
    it(name, async () => {
      for (let run = 1; ; run++) {
        const db = new rangedb.Client(proxy.url, { timeoutMs: CALL_LIMIT_MS });
        try {
          return await new Scenario(db, proxy).run(steps);
        } catch (error) {
          if (run === RUNS_MAX || !error.message.includes("not shared:")) throw error;
        } finally {
          db.close();
        }
      }
    });
  }
});
