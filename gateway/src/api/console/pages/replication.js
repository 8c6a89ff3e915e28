// The links by which this cluster follows others, and the exports that others follow. Hidden while there are none.

import { keyText } from "./bytes.js";
import { badge, fill, find, gauge, make, sentence } from "./dom.js";
import { duration, size, versionMoment } from "./format.js";

const TONES = {
  copying: "info",
  following: "good",
  joining: "info",
  paused: "warn",
  needs_resync: "bad",
  promoting: "warn",
  promoted: "idle",
};

/** @param {Replication} replication */
export function showReplication({ links, exports }) {
  find("replication").hidden = links.length + exports.length === 0;
  fill(find("links"), ...links.map(linkRow), ...exports.map(exportRow));
}

/** @param {string} base64 */
const keys = (base64) => (base64 ? make("code", keyText(atob(base64))) : "all keys");

/** @param {ReplicationLink} link */
function linkRow(link) {
  const { copied_bytes: done, total_bytes: total } = link;
  const text = make(
    "div",
    make("p", make("b", `link ${link.name} `), keys(link.prefix_base64), ` from ${link.endpoints.join(", ")}`),
    make("p.muted", linkSummary(link)),
    link.closed && total > 0 && gauge(done / total, "info", `${size(done)} of about ${size(total)}`),
    link.error && make("p.error", ...sentence(link.error)),
  );
  return make("li", badge(TONES[link.state], link.state.replace("_", " ")), text);
}

/** @param {ReplicationLink} link */
function linkSummary(link) {
  if (link.state === "promoted") return `has the source's writes up to ${versionMoment(link.source_version)}`;
  if (link.closed && link.state === "needs_resync") return "closed to applications until a resync";
  if (link.closed) return "closed to applications until the copy has ended";
  return `${duration(link.lag_ms)} behind · ${link.two_way ? "two-way" : "read-only"}`;
}

/** @param {ReplicationExport} exported */
function exportRow({ name, prefix_base64: prefix, target_cluster_id: target, held_age_ms: age, frozen }) {
  const text = make(
    "div",
    make("p", make("b", `export ${name} `), keys(prefix), target ? ` to cluster ${target}` : " without a link"),
    make("p.muted", age === null ? "no longer keeps versions" : `keeps the versions of the last ${duration(age)}`),
  );
  if (frozen) return make("li", badge("warn", "read-only"), text);
  return make("li", age === null ? badge("bad", "expired") : badge("good", "exported"), text);
}
