// Follows the changes of keys. It reads the events with `fetch`, because an EventSource cannot send a login.

import { explain, lines, Problem, request } from "./api.js";
import { base64url } from "./bytes.js";
import { versionMoment } from "./format.js";

const RETRY_PAUSE_MS = 1000;
/** A watch of quiet keys reports its progress every 5 s. */
const SILENCE_MS_MAX = 12_000;

/**
 * @typedef {object} Follower
 * @property {(changes: KeyChange[]) => void} onChanges Whole transactions, each once, in the order of their versions.
 * @property {(problem: string) => void} onState Empty while connected.
 * @property {() => void} onGap Changes are no longer kept; the watch has ended.
 */

/**
 * Resumes after every interruption, until the signal ends it.
 * @param {string} prefix
 * @param {string} version The changes after it are delivered.
 * @param {AbortSignal} signal
 * @param {Follower} follower
 */
export async function watch(prefix, version, signal, { onChanges, onState, onGap }) {
  let from = version;
  for (let isFirst = true; !signal.aborted; isFirst = false) {
    const silence = new AbortController();
    let timer = setTimeout(() => silence.abort(), SILENCE_MS_MAX);
    try {
      const query = `keys_only&encoding=base64url&from=${from}${prefix && `&prefix=${base64url(prefix)}`}`;
      const response = await request(`watch?${query}`, {
        signal: AbortSignal.any([signal, silence.signal]),
        timeoutMs: 0,
      });
      if (isFirst) onState("");
      /** @type {KeyChange[]} */
      let transaction = [];
      for await (const { event, id, data } of events(response)) {
        if (signal.aborted) return;
        if (event === "error") throw new Problem(JSON.parse(data).status, JSON.parse(data));
        if (data && event !== "progress") transaction.push(JSON.parse(data));
        if (!id || id === from) continue;
        clearTimeout(timer);
        timer = setTimeout(() => silence.abort(), SILENCE_MS_MAX);
        onState("");
        if (transaction.length > 0) onChanges(transaction);
        [from, transaction] = [id, []];
      }
      onState("the gateway has ended the stream");
    } catch (error) {
      if (signal.aborted) return;
      if (error instanceof Problem && error.status === 410) return onGap();
      onState(silence.signal.aborted ? `no progress since ${versionMoment(from)}` : explain(error));
      if (error instanceof Problem && error.status === 403) return;
    } finally {
      clearTimeout(timer);
    }
    await new Promise((resume) => setTimeout(resume, RETRY_PAUSE_MS));
  }
}

/** The fields of each server-sent event. @param {Response} response @returns {AsyncGenerator<Record<string, string>>} */
async function* events(response) {
  const fields = [];
  for await (const line of lines(response)) {
    if (line) fields.push(line.split(/: ?(.*)/s, 2));
    else yield Object.fromEntries(fields.splice(0));
  }
}
