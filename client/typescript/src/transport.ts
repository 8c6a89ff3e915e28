// Sends one HTTP request: in Node through `node:http`, which takes a fifth of the processor time of `fetch`, and
// everywhere else through `fetch`.
// Invariant: both fail in the same way, with the reason as the cause of the error.

import { type Dns, lookupWith } from "./names.js";
import type { ClientOptions } from "./settings.js";

type Fetch = NonNullable<ClientOptions["fetch"]>;

export interface Request {
  method: string;
  headers: Record<string, string>;
  body: Uint8Array | string | undefined;
  stop: Stop;
}

/** Ends the requests of one attempt. An `AbortController` would cost more than all other work of a call. */
export class Stop {
  isStopped = false;
  #end: (() => void) | undefined;

  /** Replaces the function for the attempt's earlier request. */
  endWith(end: () => void): void {
    this.#end = end;
    if (this.isStopped) end();
  }

  stop(): void {
    this.isStopped = true;
    this.#end?.();
  }
}

const decoder = new TextDecoder();

export function textOf(chunks: Uint8Array[]): string {
  return decoder.decode(chunks.length === 1 ? chunks[0] : joined(chunks));
}

function joined(chunks: Uint8Array[]): Uint8Array {
  const whole = new Uint8Array(chunks.reduce((length, chunk) => length + chunk.length, 0));
  let at = 0;
  for (const chunk of chunks) {
    whole.set(chunk, at);
    at += chunk.length;
  }
  return whole;
}

/** An answer whose head has arrived. Its body is read in one of the three ways. */
export interface Answer {
  readonly status: number;
  /** The name is in lower case. */
  header(name: string): string | undefined;
  text(): Promise<string>;
  bytes(): Promise<Uint8Array>;
  /** The next part of the body; `undefined` after the last one. */
  read(): Promise<Uint8Array | undefined>;
  /** Ends `read` early. */
  cancel(): void;
}

export async function jsonOf<Document>(answer: Answer): Promise<Document> {
  return JSON.parse(await answer.text());
}

export class Transport {
  readonly #fetch: Fetch | undefined;
  readonly #targets = new Map<string, Target>();

  constructor(fetch: Fetch | undefined) {
    this.#fetch = fetch;
  }

  /** True if requests go through `node:http`, which sends each once. A browser repeats one if its connection breaks. */
  get isDirect(): boolean {
    return isNode && !this.#fetch && globalThis.fetch === firstFetch && !hasOwnDispatcher();
  }

  send(gateway: string, path: string, request: Request): Promise<Answer> {
    if (!this.isDirect) return sendByFetch(this.#fetch ?? fetch, gateway + path, request);
    let target = this.#targets.get(gateway);
    if (!target) {
      target = targetOf(new URL(gateway));
      this.#targets.set(gateway, target);
    }
    return sendByNode(target, path, request);
  }
}

async function sendByFetch(send: Fetch, url: string, { method, headers, body, stop }: Request): Promise<Answer> {
  const controller = new AbortController();
  stop.endWith(() => controller.abort());
  // A redirect could turn a write into a GET that succeeds.
  const rules = { signal: controller.signal, redirect: "manual", cache: "no-store" } as const;
  const response = await send(url, { method, headers, body: (body ?? null) as BodyInit | null, ...rules });
  let reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
  const open = (): ReadableStreamDefaultReader<Uint8Array> | undefined => {
    reader ??= response.body?.getReader();
    return reader;
  };
  const bytes = async (): Promise<Uint8Array> => new Uint8Array(await response.arrayBuffer());
  return {
    status: response.status,
    header: (name) => response.headers.get(name) ?? undefined,
    text: () => response.text(),
    bytes,
    // Some replacements of `fetch` have no streams.
    read: async () => (open() ? (await reader?.read())?.value : response.bodyUsed ? undefined : bytes()),
    // The stream may have broken already.
    cancel: () =>
      void open()
        ?.cancel()
        .catch(() => {}),
  };
}

/** What this file uses of Node, whose types browsers lack. */
interface Process {
  getBuiltinModule?: (name: string) => unknown;
}

interface HttpModule {
  Agent: new (options: object) => object;
  request(options: object, onHead: (message: Message) => void): Outgoing;
}

interface Outgoing {
  on(event: "error", listener: (error: Error) => void): unknown;
  end(body: Uint8Array | string | undefined): unknown;
  destroy(): unknown;
}

interface Message {
  statusCode: number;
  rawHeaders: string[];
  complete: boolean;
  destroyed: boolean;
  errored: Error | null;
  read(): Uint8Array | null;
  on(event: "readable" | "close", listener: () => void): unknown;
  destroy(): unknown;
}

interface Target {
  http: HttpModule;
  agent: object;
  host: string;
  port: string;
  /** The header `Host`. */
  authority: string;
  pathPrefix: string;
}

/** As in `fetch`: shorter than the time after which common proxies close an idle connection. */
const IDLE_MS_MAX = 4000;
const DISPATCHER = Symbol.for("undici.globalDispatcher.2");

const process = (globalThis as { process?: Process }).process;
/** Bun, Deno and others imitate Node, but their `fetch` is the cheaper way. A window of Electron is a browser. */
const isNode = Boolean(process?.getBuiltinModule && globalThis.navigator?.userAgent?.startsWith("Node.js"));
/** A program that replaces the global `fetch`, as tests do, expects it to be used. */
const firstFetch = globalThis.fetch;
/** For each protocol. All clients use the same connections. */
const agents = new Map<string, object>();
/** The last result of `hasOwnDispatcher`. */
let examined: { dispatcher?: object; isOwn: boolean } = { isOwn: false };

/** A module of Node, by a call that bundlers leave alone. */
export function nodeModule<Module>(name: string): Module | undefined {
  return process?.getBuiltinModule?.(name) as Module | undefined;
}

/** True if the program has given Node's `fetch` a proxy, also through its environment, or settings for its connections. */
function hasOwnDispatcher(): boolean {
  type Dispatcher = Record<symbol, { connect?: unknown } | undefined>;
  const dispatcher = (globalThis as Record<symbol, Dispatcher | undefined>)[DISPATCHER];
  if (!dispatcher) return false;
  if (dispatcher !== examined.dispatcher) {
    const options = Object.getOwnPropertySymbols(dispatcher).find((it) => it.description === "options");
    examined = {
      dispatcher,
      isOwn: dispatcher.constructor.name !== "Agent" || !!(options && dispatcher[options]?.connect),
    };
  }
  return examined.isOwn;
}

function targetOf({ protocol, hostname, port, host, pathname }: URL): Target {
  const http = nodeModule(protocol === "https:" ? "node:https" : "node:http") as HttpModule;
  const lookup = lookupWith(nodeModule("node:dns") as Dns);
  const agent = agents.get(protocol) ?? new http.Agent({ keepAlive: true, timeout: IDLE_MS_MAX, lookup });
  agents.set(protocol, agent);
  const pathPrefix = pathname === "/" ? "" : pathname;
  return { http, agent, host: hostname.replace(/^\[|\]$/g, ""), port, authority: host, pathPrefix };
}

function sendByNode(target: Target, path: string, { method, headers, body, stop }: Request): Promise<Answer> {
  const { http, agent, host, port, authority, pathPrefix } = target;
  // Node takes a list of headers as it is, and so adds neither `Host` nor the length.
  const list = ["Host", authority];
  for (const name in headers) list.push(name, headers[name] as string);
  if (method !== "GET") list.push("Content-Length", String(byteLengthOf(body)));
  return new Promise((answered, failed) => {
    const options = { agent, host, port, method, path: pathPrefix + path, headers: list };
    const outgoing = http.request(options, (message) => answered(new NodeAnswer(message)));
    outgoing.on("error", (cause) => failed(new TypeError("fetch failed", { cause })));
    outgoing.end(body);
    stop.endWith(() => outgoing.destroy());
  });
}

function byteLengthOf(body: Uint8Array | string = ""): number {
  const { Buffer } = globalThis as unknown as { Buffer: { byteLength(body: Uint8Array | string): number } };
  return Buffer.byteLength(body);
}

class NodeAnswer implements Answer {
  readonly status: number;
  readonly #message: Message;
  #wake: (() => void) | undefined;

  constructor(message: Message) {
    this.status = message.statusCode;
    this.#message = message;
  }

  header(name: string): string | undefined {
    const all = this.#message.rawHeaders;
    for (let at = 0; at < all.length; at += 2) {
      if (all[at]?.length === name.length && all[at]?.toLowerCase() === name) return all[at + 1];
    }
    return undefined;
  }

  async text(): Promise<string> {
    return textOf(await this.#chunks());
  }

  async bytes(): Promise<Uint8Array> {
    return joined(await this.#chunks());
  }

  async read(): Promise<Uint8Array | undefined> {
    for (;;) {
      const chunk = this.#message.read();
      if (chunk) return chunk;
      if (this.#isWhole) return undefined;
      await this.#progress();
    }
  }

  cancel(): void {
    this.#message.destroy();
  }

  /** A body without a length ends with its connection, so Node calls it complete also after the request was stopped. */
  get #isWhole(): boolean {
    return this.#message.complete && !this.#message.errored;
  }

  async #chunks(): Promise<Uint8Array[]> {
    const chunks: Uint8Array[] = [];
    for (;;) {
      const chunk = this.#message.read();
      if (chunk) chunks.push(chunk);
      else if (this.#isWhole) return chunks;
      else await this.#progress();
    }
  }

  /** Waits for more of the body. A short one has arrived with its head, and needs no listeners. */
  #progress(): Promise<void> {
    const message = this.#message;
    if (message.destroyed) throw new TypeError("terminated", { cause: message.errored });
    if (!this.#wake) for (const event of ["readable", "close"] as const) message.on(event, () => this.#wake?.());
    return new Promise((resolve) => {
      this.#wake = resolve;
    });
  }
}
