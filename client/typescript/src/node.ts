// The entry `rangedb/node`: credentials that follow their files. Node's `fetch` can neither show a certificate nor learn
// a new authority, so requests go through `node:https`.
// Invariant: files that cannot be used leave the old credentials in use.

import { createPrivateKey, X509Certificate } from "node:crypto";
import dns from "node:dns";
import { existsSync, readFileSync, statSync } from "node:fs";
import type { IncomingMessage } from "node:http";
import { Agent, type RequestOptions, request } from "node:https";
import { resolve } from "node:path";
import { env } from "node:process";
import { createSecureContext } from "node:tls";
import { checkOptions } from "./data.js";
import { InvalidArgumentError } from "./errors.js";
import { lookupWith } from "./names.js";
import { type ClientOptions, toToken } from "./settings.js";
import { now } from "./waiting.js";
import { warn } from "./warnings.js";

export interface CredentialFiles {
  /** A folder with `ca.crt`, and optionally `client.crt` and `client.key`. The default is `RANGEDB_CERTS_DIR`. */
  certsDir?: string | undefined;
  /** A file with an API key or a token. The default is `RANGEDB_API_KEY_FILE`. */
  apiKeyFile?: string | undefined;
}

const RELOAD_MS = 1000;
/** Connections are closed when they were idle for this long, or this long after their certificates were replaced. */
const LINGER_MS = 30_000;
/** Files are replaced one after the other. Only a state that is found this often is a mistake. */
const REFUSALS_TOLERATED = 5;

/** Options for a client of `https://` URLs that uses new certificates and keys without a restart. */
export function credentialsFromFiles(files: CredentialFiles = {}): Pick<ClientOptions, "apiKey" | "fetch"> {
  checkOptions(files, ["certsDir", "apiKeyFile"]);
  const { certsDir = env.RANGEDB_CERTS_DIR, apiKeyFile = env.RANGEDB_API_KEY_FILE } = files;
  if (!certsDir) throw new InvalidArgumentError("set certsDir or RANGEDB_CERTS_DIR", "certsDir");
  const connections = checked("certsDir", () => new Connections(resolve(certsDir)));
  if (!apiKeyFile) return { fetch: (url, init) => connections.fetch(url, init) };
  const path = resolve(apiKeyFile);
  let key = checked("apiKeyFile", () => toToken(readText(path)));
  const fetch = async (url: string, init: RequestInit): Promise<Response> => {
    const response = await connections.fetch(url, init);
    try {
      // Only after a refusal: a half-written file must not displace a valid key. A pipe can be read only once.
      if (response.status === 401 && statSync(path).isFile()) key = toToken(readText(path));
    } catch {
      // The caller gets the refusal.
    }
    return response;
  };
  return { fetch, apiKey: () => key };
}

interface Texts {
  ca: string;
  cert?: string;
  key?: string;
}

class Connections {
  readonly #folder: string;
  #loaded: { texts: Texts; agent: Agent; validUntil: number };
  #readAt = now();
  #refusals = 0;

  constructor(folder: string) {
    this.#folder = folder;
    this.#loaded = this.#load(this.#read(false));
  }

  /** Fails as the global `fetch` does, with the reason as the cause. */
  async fetch(url: string, { method, headers, body, signal }: RequestInit): Promise<Response> {
    this.#reload();
    try {
      const { agent, validUntil } = this.#loaded;
      this.#checkExpiry(validUntil);
      const answer = await new Promise<IncomingMessage>((answered, failed) => {
        const options = { agent, method, headers, signal } as RequestOptions;
        request(url, options, answered).on("error", failed).end(body);
      });
      return new Response(this.#bodyOf(answer), { status: answer.statusCode, headers: answer.headers } as ResponseInit);
    } catch (thrown) {
      const cause = thrown as Error & { code?: unknown };
      // The alert of a gateway that refuses a certificate may be lost with its connection.
      if (this.#loaded.texts.cert && (cause.code === "ECONNRESET" || cause.code === "EPIPE")) {
        cause.message += "; if the gateway is running, check the certificate client.crt";
      }
      throw new TypeError("fetch failed", { cause });
    }
  }

  #bodyOf(answer: IncomingMessage): ReadableStream<Uint8Array> {
    const chunks = answer[Symbol.asyncIterator]();
    return new ReadableStream({
      pull: async (controller) => {
        // A program that only watches sends no requests.
        this.#reload();
        const { done, value } = await chunks.next();
        if (done) controller.close();
        else controller.enqueue(value);
      },
      cancel: () => void answer.destroy(),
    });
  }

  #reload(): void {
    if (now() - this.#readAt < RELOAD_MS) return;
    this.#readAt = now();
    try {
      const { texts, agent } = this.#loaded;
      const found = this.#read(texts.cert !== undefined);
      if (JSON.stringify(found) !== JSON.stringify(texts)) {
        this.#loaded = this.#load(found);
        setTimeout(() => agent.destroy(), LINGER_MS).unref();
      }
      this.#refusals = 0;
    } catch (error) {
      if (++this.#refusals === REFUSALS_TOLERATED)
        warn(`the old certificates of ${this.#folder} stay in use: ${error}`);
    }
  }

  #read(needsPair: boolean): Texts {
    const path = (name: string): string => resolve(this.#folder, name);
    const ca = readPem(path("ca.crt"));
    if (!needsPair && !existsSync(path("client.crt"))) return { ca };
    return { ca, cert: readPem(path("client.crt")), key: readPem(path("client.key")) };
  }

  #load(texts: Texts): { texts: Texts; agent: Agent; validUntil: number } {
    const own = texts.cert ? new X509Certificate(texts.cert) : undefined;
    const validUntil = own ? Date.parse(own.validTo) : Number.POSITIVE_INFINITY;
    this.#checkExpiry(validUntil);
    if (own && texts.key && !own.checkPrivateKey(createPrivateKey(texts.key))) {
      throw new Error(`${resolve(this.#folder, "client.key")} is not the key of client.crt`);
    }
    const secureContext = createSecureContext(texts);
    const agent = new Agent({ secureContext, keepAlive: true, timeout: LINGER_MS, lookup: lookupWith(dns) });
    return { texts, agent, validUntil };
  }

  #checkExpiry(validUntil: number): void {
    if (Date.now() < validUntil) return;
    const [path, until] = [resolve(this.#folder, "client.crt"), new Date(validUntil).toISOString()];
    const message = `${path} has expired: it was valid until ${until}; create a new one, or correct the clock`;
    throw Object.assign(new Error(message), { code: "CERT_HAS_EXPIRED" });
  }
}

function checked<Result>(field: string, load: () => Result): Result {
  try {
    return load();
  } catch (error) {
    throw new InvalidArgumentError(`${field} cannot be used: ${(error as Error).message}`, field);
  }
}

/** Reads UTF-8, or the UTF-16 that a byte order mark announces. */
function readText(path: string): string {
  const bytes = readFileSync(path);
  const encoding = bytes[0] === 0xff ? "utf-16le" : bytes[0] === 0xfe ? "utf-16be" : "utf-8";
  try {
    const text = new TextDecoder(encoding, { fatal: true }).decode(bytes);
    if (!text.includes("\0")) return text;
  } catch {
    // Malformed bytes get the same error as NUL.
  }
  throw new Error(`${path} is not text; save it as UTF-8`);
}

function readPem(path: string): string {
  const text = readText(path).replace(/\s*\n\s*/g, "\n");
  const sections = text.match(/-----BEGIN ([A-Z0-9 ]+)-----[^-]+-----END \1-----/g);
  if (sections?.length !== text.split("-----BEGIN").length - 1) throw new Error(`${path} is no complete PEM file`);
  return sections.join("\n");
}
