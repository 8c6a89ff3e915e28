// Keeps a client within one cluster. Every request names the cluster that the client expects. A gateway of another one
// refuses it and names its own, which is also how a new client learns it. Only then are the other gateways asked.
// Gateways of release 0.2.0 and older refuse nothing. Invariant: while gateways of two clusters answer, the client
// expects none, so both refuse all its requests.

import { InvalidArgumentError, UnavailableError } from "./errors.js";
import { FailedAnswer } from "./failure.js";
import type { Settings } from "./settings.js";
import { warn } from "./warnings.js";

const EXPECTED_HEADER = "Rangedb-Expected-Cluster";
const ID_HEADER = "Rangedb-Cluster-Id";
const UNKNOWN = "unknown";
/** How long a new client waits for the other gateways. One that answers later is checked when it gets a request. */
const FIRST_WAIT_MS = 500;
/** The same after the client has met another cluster. */
const LATER_WAIT_MS = 2000;

type Init = RequestInit & { headers: Record<string, string> };

/** Where a write goes. */
export interface Destination {
  /** The cluster of its last attempt, if that is known. */
  cluster?: string | undefined;
  /** An attempt may have been applied, so no other cluster may get the write or tell its outcome. */
  isFixed?: boolean;
}

/** The cluster of a gateway that has refused a request for another one. */
function refusingCluster(response: Response): string | null {
  return response.status === 503 ? response.headers.get(ID_HEADER) : null;
}

export class Cluster {
  readonly #settings: Settings;
  #expected = UNKNOWN;
  /** The last cluster that the client has used. */
  #used: string | undefined;
  #waitMs = FIRST_WAIT_MS;
  /** The comparison of the gateways that is in progress. Its result describes a conflict. */
  #comparing: Promise<string | undefined> | undefined;

  constructor(settings: Settings) {
    this.#settings = settings;
  }

  /** Sends a request that only the expected cluster accepts. Throws a `FailedAnswer` if two clusters answer. */
  async fetch(gateway: string, path: string, init: Init, timeoutMs: number, to: Destination = {}): Promise<Response> {
    if (to.isFixed && to.cluster) return this.#fetchFrom(to.cluster, gateway, path, init);
    to.cluster = this.#used;
    const response = await this.#send(gateway + path, init, this.#expected);
    const found = refusingCluster(response);
    if (!found) return response;
    await response.text();
    if (found !== this.#expected) {
      this.#comparing ??= this.#compare(gateway, found, Math.min(this.#waitMs, timeoutMs / 2)).finally(() => {
        this.#comparing = undefined;
      });
      const conflict = await this.#comparing;
      if (conflict) throw new FailedAnswer({ error: new InvalidArgumentError(conflict, "endpoints"), final: true });
    }
    to.cluster = this.#used;
    return this.#send(gateway + path, init, this.#expected);
  }

  async #fetchFrom(cluster: string, gateway: string, path: string, init: Init): Promise<Response> {
    const response = await this.#send(gateway + path, init, cluster);
    const found = refusingCluster(response);
    if (!found) return response;
    await response.text();
    const message = `it was sent to cluster ${cluster}, but ${gateway} belongs to ${found}`;
    throw new FailedAnswer({ error: new UnavailableError("unavailable", message), final: true });
  }

  #send(url: string, init: Init, expected: string): Promise<Response> {
    const send = this.#settings.fetch ?? fetch;
    return send(url, { ...init, headers: { ...init.headers, [EXPECTED_HEADER]: expected } });
  }

  async #compare(gateway: string, found: string, waitMs: number): Promise<string | undefined> {
    this.#waitMs = LATER_WAIT_MS;
    const init = { headers: {}, signal: AbortSignal.timeout(Math.ceil(waitMs)), redirect: "manual" } as const;
    const ask = async (other: string): Promise<string[]> => {
      const response = await this.#send(`${other}/auth/whoami`, init, UNKNOWN);
      await response.text();
      const cluster = refusingCluster(response);
      return cluster && cluster !== found ? [`${other} to ${cluster}`] : [];
    };
    const asked = this.#settings.urls.filter((url) => url !== gateway).map((url) => ask(url).catch(() => []));
    const others = (await Promise.all(asked)).flat();
    this.#expected = others.length > 0 ? UNKNOWN : found;
    if (others.length > 0) {
      const advice = "correct them, or stop the server that does not belong";
      return `the endpoints belong to different clusters: ${gateway} to ${found}, ${others.join(", ")}; ${advice}`;
    }
    if (this.#used !== undefined && this.#used !== found) {
      warn(`cluster ${this.#used} has been replaced: ${gateway} belongs to ${found}, which this client now uses`);
    }
    this.#used = found;
    return undefined;
  }
}
