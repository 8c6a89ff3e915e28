// Finds a near gateway, preferably the one beside the leaders, and the time that calls need
// (docs/internals/gateway.md#which-gateway-a-client-uses).
// Invariants: a survey takes about two round trips to the gateway in use, and `CONNECT_MS`, whatever the others do; its
// requests need no identity. The first one follows a refusal for the cluster, so there is none with gateways that would
// execute them.

import type { Cluster } from "./cluster.js";
import { between, now } from "./waiting.js";

/** Smaller differences between round trips are noise, or not worth an uneven load. */
const MARGIN_MS = 5;
const SURVEY_INTERVAL_MS = 15_000;
/** For the first answer of the gateway in use, which may need another connection. */
const SURVEY_TIMEOUT_MS = 1500;
/** For a connection to an equally near gateway, which may be the one beside the leaders. */
const CONNECT_MS = 100;
/** The shortest of these round trips counts, because noise only adds time. */
const SAMPLES = 3;
/** A gateway that fails whenever it is used is left out of 1, 5, 21 and then this many surveys. */
const PENALTY_MAX = 64;

/** The fixed timeouts suffice while calls are faster. */
const SLOW_CALL_MS = 100;
/** Enough for any call, unless the leaders that it needs are on different servers. */
const ROUND_TRIPS = 8;
/** Enough for round trips of 400 ms. */
export const ALLOWANCE_MS_MAX = 3200;
/** A faster call replaces a slow one after this time. */
const KEPT_FOR_MS = 10_000;

/** The time that a call may need because of distance. The slowest recent call counts as one round trip. */
export class Allowance {
  ms = 0;
  #keptUntil = 0;

  record(tookMs: number): void {
    const needed = tookMs < SLOW_CALL_MS ? 0 : Math.min(Math.ceil(tookMs * ROUND_TRIPS), ALLOWANCE_MS_MAX);
    if (needed >= this.ms || now() > this.#keptUntil) [this.ms, this.#keptUntil] = [needed, now() + KEPT_FOR_MS];
  }
}

interface Gateway {
  url: string;
  /** Both count surveys. The penalty grows with a failure, and shrinks while the gateway is in use. */
  penalty: number;
  left: number;
}

function anyOf(gateways: Gateway[]): Gateway {
  return gateways[Math.floor(between(0, gateways.length))] as Gateway;
}

/** Decides which gateway a client uses. */
export class Choice {
  readonly #gateways: Gateway[];
  #current: Gateway;
  #surveyDue = Number.POSITIVE_INFINITY;

  constructor(urls: string[]) {
    this.#gateways = urls.map((url) => ({ url, penalty: 0, left: 0 }));
    // Random, which distributes clients over all gateways.
    this.#current = anyOf(this.#gateways);
  }

  get current(): string {
    return this.#current.url;
  }

  get isSurveyDue(): boolean {
    return now() >= this.#surveyDue;
  }

  /** Switches to the next gateway, unless another call has already left this one. */
  leave(url: string): void {
    const failed = this.#current;
    if (failed.url !== url) return;
    this.#current = this.#gateways[(this.#gateways.indexOf(failed) + 1) % this.#gateways.length] as Gateway;
    // The many failures of one outage count once.
    if (failed.left > 0) return;
    failed.penalty = Math.min(4 * failed.penalty + 1, PENALTY_MAX);
    failed.left = failed.penalty;
  }

  /** Leaves the gateway in use, unless it is about as near as the nearest, and no such one is beside the leaders instead. */
  async survey(probes: Cluster): Promise<void> {
    if (this.#gateways.length < 2) return;
    const [current, began] = [this.#current, now()];
    this.#surveyDue = began + SURVEY_INTERVAL_MS;
    const candidates = this.#gateways.filter((it) => it === current || it.left === 0);
    if (current.left === 0) current.penalty = Math.max(current.penalty - 1, 0);
    for (const gateway of this.#gateways) gateway.left = Math.max(gateway.left - 1, 0);

    const own = await probes.identify(current.url, AbortSignal.timeout(SURVEY_TIMEOUT_MS)).catch(() => undefined);
    const firstMs = now() - began;
    if (!own?.cluster || (own.leads && firstMs <= MARGIN_MS)) return;
    // A gateway that is less than half as far answers two requests in this time.
    const signal = AbortSignal.timeout(Math.ceil(firstMs + (own.leads ? MARGIN_MS : CONNECT_MS)));
    const leading = new Set(own.leads ? [current] : []);
    const roundTrips = new Map([[current, firstMs]]);
    const roundTripOf = (gateway: Gateway): number => roundTrips.get(gateway) ?? Number.POSITIVE_INFINITY;
    const measure = async (gateway: Gateway): Promise<void> => {
      if (gateway !== current && !(await probes.isReady(gateway.url, signal))) return;
      // An abort closes the connection, so the gateway in use gets no request that would be too late.
      for (let left = gateway === current ? 1 : SAMPLES; left > 0; left--) {
        const sent = now();
        const { cluster, leads } = await probes.identify(gateway.url, signal);
        if (cluster !== own.cluster) return;
        if (leads) leading.add(gateway);
        roundTrips.set(gateway, Math.min(roundTripOf(gateway), now() - sent));
      }
    };
    await Promise.allSettled(candidates.map(measure));
    const near = candidates.filter((it) => roundTripOf(it) <= 2 * Math.min(...roundTrips.values()) + MARGIN_MS);
    const best = near.some((it) => leading.has(it)) ? near.filter((it) => leading.has(it)) : near;
    if (this.#current === current && !best.includes(current)) this.#current = anyOf(best);
  }
}
