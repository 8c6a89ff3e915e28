// The arguments of a client, with their defaults and checks.
// Invariant: credentials are sent only over TLS or to loopback.

import { checkOptions, toMs } from "./data.js";
import { InvalidArgumentError } from "./errors.js";
import { TIMER_MS_MAX } from "./waiting.js";

/** URLs of the HTTP ports of gateways, as a list or separated by commas. */
export type Endpoints = string | URL | readonly (string | URL)[];

export interface ClientOptions {
  /** The time limit of one call, including its retries; 10,000 by default. */
  timeoutMs?: number | undefined;
  /** An API key or a token. A function is called for each attempt, so it can renew them. */
  apiKey?: string | (() => string | Promise<string>) | undefined;
  /** The client logs in as this user, and again whenever its token has expired. */
  login?: { username: string; password: string } | undefined;
  /** Sends all requests, instead of `node:http` or the global `fetch`. It may have a client certificate, for example. */
  fetch?: ((url: string, init: RequestInit) => Promise<Response>) | undefined;
}

export interface Settings extends ClientOptions {
  /** Without a slash at the end. */
  urls: string[];
  timeoutMs: number;
}

const DEFAULT_URL = "http://127.0.0.1:8080";
const DEFAULT_TIMEOUT_MS = 10_000;

export function settingsOf(endpoints: Endpoints | undefined, options: ClientOptions): Settings {
  checkOptions(options, ["timeoutMs", "apiKey", "login", "fetch"]);
  const { apiKey, login, timeoutMs = DEFAULT_TIMEOUT_MS } = options;
  if (apiKey !== undefined && login) throw new InvalidArgumentError("use either apiKey or login", "apiKey");
  const key = apiKey === undefined || typeof apiKey === "function" ? apiKey : toToken(apiKey);
  const page = globalThis.location?.origin;
  const texts = [endpoints ?? page ?? DEFAULT_URL].flat().flatMap((text) => String(text).split(","));
  const hasCredentials = apiKey !== undefined || login !== undefined;
  const urls = texts.filter((text) => text.trim()).map((text) => toUrl(text.trim(), page, hasCredentials));
  if (urls.length === 0)
    throw new InvalidArgumentError(`no gateway is given; use one like ${DEFAULT_URL}`, "endpoints");
  return { ...options, apiKey: key, urls, timeoutMs: toMs(timeoutMs, "timeoutMs", TIMER_MS_MAX) };
}

/** `HOST:PORT` means HTTPS if there are credentials. In a page, `/path` is relative to its origin. */
function toUrl(text: string, page: string | undefined, hasCredentials: boolean): string {
  const isComplete = text.includes("://") || text.startsWith("/");
  const complete = isComplete ? text : `${hasCredentials ? "https" : "http"}://${text}`;
  const url = URL.canParse(complete, page) ? new URL(complete, page) : undefined;
  if (url?.username || url?.password) {
    throw new InvalidArgumentError("pass the user and the password as the option login, not in the URL", "endpoints");
  }
  if (!url || !/^https?:$/.test(url.protocol) || url.search || url.hash) {
    throw new InvalidArgumentError(`${JSON.stringify(text)} is not a URL like ${DEFAULT_URL}`, "endpoints");
  }
  const isLoopback = /^(localhost|127(\.\d+){3}|\[::1\])$/.test(url.hostname);
  if (hasCredentials && url.protocol === "http:" && !isLoopback) {
    throw new InvalidArgumentError(`credentials are sent only over TLS; use https://${url.host}`, "endpoints");
  }
  return url.href.replace(/[/?#]+$/, "");
}

/** Drops what an editor adds to the file of a key: a byte order mark, and the end of the line. */
export function toToken(apiKey: string): string {
  const token = typeof apiKey === "string" ? apiKey.trim() : "";
  if (!/^[!-~]+$/.test(token)) {
    const advice = token.includes("\0") ? "; its file seems to be UTF-16, but was read as UTF-8" : "";
    throw new InvalidArgumentError(`apiKey is not an API key or a token${advice}`, "apiKey");
  }
  return token;
}
