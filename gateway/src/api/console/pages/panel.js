// Keeps a part of the page up to date, independently of the others, and says when it is not. Invariant: a section
// that is stale shows no state (panels.css).

import { explain, getJson, Problem } from "./api.js";
import { find, notify } from "./dom.js";
import { moment } from "./format.js";

/** What was loaded longer ago than this counts as stale, even while a request is still open. */
const STALE_AFTER_MS = 7000;
/** After a pause, the old document stays this long, so that a prompt answer replaces it without a flicker. */
const RESUME_MS = 500;
/** No answer, or that of a proxy which has none. */
const SILENT_STATUSES = [0, 502];

/**
 * @template T
 * @typedef {object} Panel
 * @property {string[]} sections The ids of the sections that show the document.
 * @property {() => string} [path] Below `console/api/`; by default the id of the first section.
 * @property {number} [timeoutMs]
 * @property {number} pauseMs Between an answer and the next request.
 * @property {(loaded: T) => void} show
 * @property {(isServerSilent: boolean) => void} [onStale]
 * @property {boolean} [isInEveryView] Otherwise it pauses while the view with its sections is hidden.
 */

/**
 * Loads and shows a document again and again, except while the tab is hidden.
 * @template T
 * @param {Panel<T>} panel
 * @returns {() => void} Loads it at once.
 */
export function poll({ sections, path = () => sections[0], timeoutMs, pauseMs, show, onStale, isInEveryView }) {
  let [loadedAt, round, nextRound, overdue] = [0, 0, 0, 0];
  let isStale = false;

  /** @param {string} why Empty if the document is fresh. */
  function markStale(why, isServerSilent = false) {
    isStale = Boolean(why);
    const message = why && `${loadedAt ? `Stale since ${moment(loadedAt)}` : "Not loaded"}: ${why}`;
    for (const section of sections.map((id) => find(id))) {
      section.classList.toggle("is-stale", isStale);
      const label = section.querySelector(".stale");
      if (label instanceof HTMLElement) notify(label, message);
    }
    if (isStale) onStale?.(isServerSilent);
  }

  async function refresh() {
    const own = ++round;
    clearTimeout(nextRound);
    clearTimeout(overdue);
    if (!document.hidden && (isInEveryView || !find(sections[0]).closest("main > [hidden]"))) {
      const freshMs = Math.max(RESUME_MS, STALE_AFTER_MS - (loadedAt && Date.now() - loadedAt));
      if (!isStale) overdue = setTimeout(markStale, freshMs, "the answer is late");
      const [result] = await Promise.allSettled([getJson(`console/api/${path()}`, { timeoutMs })]);
      if (own !== round) return;
      clearTimeout(overdue);
      nextRound = setTimeout(refresh, pauseMs);
      if (result.status === "rejected") {
        const { reason } = result;
        return markStale(explain(reason), reason instanceof Problem && SILENT_STATUSES.includes(reason.status));
      }
      loadedAt = Date.now();
      markStale("");
      show(result.value);
    }
  }

  document.addEventListener("visibilitychange", refresh);
  refresh();
  return refresh;
}
