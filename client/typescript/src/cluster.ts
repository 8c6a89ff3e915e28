// Keeps a client within one cluster. Every request names the cluster that the client expects. A gateway of another one
// refuses it and names its own, which is also how a new client learns it. Only then are the other gateways asked.
// Invariants: a client uses only the first cluster that it has accepted; while gateways of two clusters answer, it expects
// none, so both refuse all its requests.

import type { Allowance, Choice } from "./distance.js";
import { InvalidArgumentError, UnavailableError } from "./errors.js";
import { FailedAnswer } from "./failure.js";
import type { Settings } from "./settings.js";
import { type Answer, type Request, Stop, Transport } from "./transport.js";
import { now, onAbort, within } from "./waiting.js";

const EXPECTED_HEADER = "Rangedb-Expected-Cluster";
const ID_HEADER = "rangedb-cluster-id";
const LEADS_HEADER = "rangedb-leads";
const UNKNOWN = "unknown";
/**
 * How much longer than for the first gateway a new client waits for the others. One that answers later is checked when it
 * gets a request.
 */
const FIRST_WAIT_MS = 500;
/** The same after the client has met another cluster. */
const LATER_WAIT_MS = 2000;

/** What a gateway says of itself in its refusal. */
export interface Identity {
  cluster: string | undefined;
  /** The storage node in its process leads most ranges. */
  leads: boolean;
}

/** The cluster of a gateway that has refused a request for another one. */
function refusingCluster(answer: Answer): string | undefined {
  return answer.status === 503 ? answer.header(ID_HEADER) : undefined;
}

/** Calls `send` with a request without credentials, which the signal ends. */
function probe<Result>(signal: AbortSignal, send: (request: Request) => Promise<Result>): Promise<Result> {
  const stop = new Stop();
  const stopListening = onAbort([signal], () => stop.stop());
  return send({ method: "GET", headers: {}, body: undefined, stop }).finally(stopListening);
}

export class Cluster {
  readonly transport: Transport;
  readonly #settings: Settings;
  readonly #choice: Choice;
  readonly #allowance: Allowance;
  #expected = UNKNOWN;
  /** The cluster that the client has accepted. */
  #used: string | undefined;
  #waitMs = FIRST_WAIT_MS;
  /** The comparison of the gateways that is in progress. Its result describes a conflict. */
  #comparing: Promise<string | undefined> | undefined;

  constructor(settings: Settings, choice: Choice, allowance: Allowance) {
    this.transport = new Transport(settings.fetch);
    this.#settings = settings;
    this.#choice = choice;
    this.#allowance = allowance;
  }

  /**
   * Sends a request that only the expected cluster accepts. Throws a `FailedAnswer` if another one answers, or if the
   * client has meanwhile chosen another gateway. A comparison of the gateways takes at most `compareMs`.
   */
  async send(gateway: string, path: string, request: Request, compareMs: number): Promise<Answer> {
    const [began, chosen] = [now(), this.#choice.current];
    const answer = await this.#send(gateway, path, request, this.#expected);
    const found = refusingCluster(answer);
    if (!found) return answer;
    await answer.text();
    if (found !== this.#expected) {
      this.#comparing ??= this.#compare(gateway, found, Math.min(now() - began + this.#waitMs, compareMs)).finally(
        () => {
          this.#comparing = undefined;
        },
      );
      const conflict = await this.#comparing;
      if (conflict) throw new FailedAnswer({ error: new InvalidArgumentError(conflict, "endpoints"), final: true });
    }
    if (chosen !== this.#choice.current) {
      throw new FailedAnswer({ error: new UnavailableError("unavailable", `${gateway} has only named its cluster`) });
    }
    return this.#send(gateway, path, request, this.#expected);
  }

  /** Sends a request for no cluster, which a gateway refuses before it asks for credentials. */
  identify(gateway: string, signal: AbortSignal): Promise<Identity> {
    return probe(signal, async (request) => {
      const answer = await this.#send(gateway, "/auth/whoami", request, UNKNOWN);
      await answer.text();
      return { cluster: refusingCluster(answer), leads: answer.header(LEADS_HEADER) === "true" };
    });
  }

  async isReady(gateway: string, signal: AbortSignal): Promise<boolean> {
    // A page may not read this path of another origin.
    if (globalThis.location) return true;
    return probe(signal, async (request) => {
      const answer = await this.transport.send(gateway, "/health/ready", request);
      await answer.text();
      // A proxy may not pass the path on.
      return answer.status !== 503;
    });
  }

  async #send(gateway: string, path: string, request: Request, expected: string): Promise<Answer> {
    const [began, headers] = [now(), { ...request.headers, [EXPECTED_HEADER]: expected }];
    const answer = await this.transport.send(gateway, path, { ...request, headers });
    if (answer.status < 500) this.#allowance.record(now() - began);
    return answer;
  }

  async #compare(gateway: string, found: string, waitMs: number): Promise<string | undefined> {
    this.#waitMs = LATER_WAIT_MS;
    const [signal, limit] = [AbortSignal.timeout(Math.ceil(waitMs)), { deadline: now() + waitMs, signal: undefined }];
    const surveyed = within(this.#choice.survey(this), limit, "the survey").catch(() => {});
    const ask = async (other: string): Promise<string[]> => {
      const { cluster } = await this.identify(other, signal);
      return cluster && cluster !== found ? [`${other} to ${cluster}`] : [];
    };
    const asked = this.#settings.urls.filter((url) => url !== gateway).map((url) => ask(url).catch(() => []));
    const others = (await Promise.all(asked)).flat();
    await surveyed;
    if (others.length > 0) {
      this.#expected = UNKNOWN;
      const advice = "correct them, or stop the server that does not belong";
      return `the endpoints belong to different clusters: ${gateway} to ${found}, ${others.join(", ")}; ${advice}`;
    }
    this.#used ??= found;
    if (this.#used !== found) {
      const advice =
        "bring the former data folder back, or, to use the new cluster, restart this program or create a new client";
      return `cluster ${this.#used} has been replaced: ${gateway} belongs to ${found}; ${advice}`;
    }
    this.#expected = found;
    return undefined;
  }
}
