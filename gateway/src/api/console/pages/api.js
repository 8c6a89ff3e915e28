// Requests to the gateway that served the page, with the caller's login. Invariant: each has a time limit.

const TIMEOUT_MS = 8000;
/** The gateway is given less time than the page waits, so that its own explanation arrives. */
const ANSWER_MARGIN_MS = 1500;
const LOGIN_SECONDS = 8 * 3600;
/** In the storage of the tab. Unlike a cookie, the token is never sent with a request of another site. */
const TOKEN = "rangedb-token";
const API_KEY_PREFIX = "rdb_";

/** Sends `expired` when the gateway asks for a login. */
export const session = new EventTarget();
/** Until the next login no request is sent, because each would be a refusal in the audit log. */
let isExpired = false;

/** A refusal by the gateway, or with the status 0, the lack of an answer. */
export class Problem extends Error {
  /** @param {number} status @param {{detail?: string, current_version?: string}} document */
  constructor(status, document) {
    super(document.detail ?? `the answer has the status ${status}`);
    this.status = status;
    this.currentVersion = document.current_version;
  }

  /** For a write: true if it may have been applied. A proxy answers with 502 when it loses the connection. */
  get isOutcomeUnknown() {
    return [0, 502, 504].includes(this.status);
  }
}

/** @param {unknown} error */
export const explain = (error) => (error instanceof Error ? error.message : `${error}`);

/**
 * @typedef {object} Options
 * @property {string} [method]
 * @property {Record<string, string>} [headers]
 * @property {BodyInit} [body]
 * @property {AbortSignal} [signal] Ends the request earlier.
 * @property {number} [timeoutMs] 0 for a stream, whose reader limits the time with `signal`.
 */

/**
 * @param {string} path Relative to the gateway, which a proxy may serve below a path.
 * @param {Options} [options]
 * @throws {Problem}
 */
export async function request(path, { signal, timeoutMs = TIMEOUT_MS, ...options } = {}) {
  if (isExpired) throw new Problem(401, { detail: "the login has expired" });
  const [headers, token] = [new Headers(options.headers), sessionStorage.getItem(TOKEN)];
  if (token) headers.set("Authorization", `Bearer ${token}`);
  if (timeoutMs) headers.set("Timeout-Ms", `${timeoutMs - ANSWER_MARGIN_MS}`);
  const signals = [...(signal ? [signal] : []), ...(timeoutMs ? [AbortSignal.timeout(timeoutMs)] : [])];
  const init = { ...options, headers, signal: AbortSignal.any(signals) };
  const response = await fetch(`../${path}`, { ...init, cache: "no-store" }).catch((error) => {
    const detail = error.name === "TimeoutError" ? "does not answer in time" : "cannot be reached";
    throw new Problem(0, { detail: `the gateway ${detail}` });
  });
  if (response.ok) return response;
  // The answer to a request from before the present login says nothing about it.
  if (response.status === 401 && token === sessionStorage.getItem(TOKEN)) {
    isExpired = true;
    sessionStorage.removeItem(TOKEN);
    session.dispatchEvent(new Event("expired"));
  }
  throw new Problem(response.status, await response.json().catch(() => ({})));
}

/** @template T @param {string} path @param {Options} [options] @returns {Promise<T>} */
export const getJson = async (path, options) => (await request(path, options)).json();

/** The complete lines of a streamed answer. @param {Response} response */
export async function* lines(response) {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
    const parts = chunk.value.split("\n");
    parts[0] = rest + parts[0];
    rest = parts.pop() ?? "";
    yield* parts;
  }
}

/**
 * @param {string} username Empty if the password is an API key or a token.
 * @param {string} password
 * @returns {Promise<WhoAmI>}
 */
export async function logIn(username, password) {
  isExpired = false;
  let token = password.trim();
  if (username) {
    const body = JSON.stringify({ username, password, lifetime_seconds: LOGIN_SECONDS });
    const headers = { "Content-Type": "application/json" };
    token = (await (await request("auth/login", { method: "POST", headers, body })).json()).token;
  }
  if (!/^[!-~]+$/.test(token)) throw new Error("that is no API key or token; for a password, name the user");
  sessionStorage.setItem(TOKEN, token);
  return getJson("auth/whoami");
}

export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;

/** Ends the token in the cluster. An API key is only forgotten, because applications may use it. @throws {Problem} */
export async function logOut() {
  if (!sessionStorage.getItem(TOKEN)?.startsWith(API_KEY_PREFIX)) {
    await request("auth/logout", { method: "POST" }).catch((error) => {
      // With 401 the token has ended already.
      if (error.status !== 401) throw error;
    });
  }
  sessionStorage.removeItem(TOKEN);
  location.reload();
}
