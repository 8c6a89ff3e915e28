// The recent events of the cluster.

import { badge, fill, find, make, sentence } from "./dom.js";
import { count, moment } from "./format.js";

const LEVELS = { INFO: ["idle", "info"], WARN: ["warn", "warning"], ERROR: ["bad", "error"] };

/** @param {RecentEvents} recent */
export function showEvents({ events, unread }) {
  const missing = unread.length > 0 && `, without ${named(unread)} (no response)`;
  fill(find("event-summary"), "from the recent logs of the servers", missing);
  fill(find("event-list"), ...events.map(eventRow), events.length === 0 && make("li.empty", "The logs have no event."));
}

/** @param {ClusterEvent} event */
function eventRow({ time, level, message, details, sources }) {
  const [tone, name] = LEVELS[level];
  const text = make("p", ...sentence(message), " ", make("span.data.muted", details));
  const source = make("span.muted", named(sources));
  source.title = sources.join(", ");
  return make("li", make("span.muted", moment(Date.parse(time))), badge(tone, name), text, source);
}

/** @param {string[]} addresses */
const named = ([first, ...others]) => (others.length > 0 ? `${first} and ${count(others.length)} more` : first);
