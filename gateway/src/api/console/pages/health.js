// Whether everything is available: the findings of `admin doctor`, and the main figures.

import { badge, fill, find, make, sentence } from "./dom.js";
import { count, counted, latency, rate, sizeOfRanges } from "./format.js";
import { percentile } from "./rates.js";

const TONES = { critical: "bad", warning: "warn", note: "info" };
/** The headlines for critical findings, by their rule. @type {Record<string, string>} */
const OUTAGES = {
  placement_no_majority: "Writes are not available at this gateway",
  placement_no_leader: "This gateway finds no leader of placement",
  few_members: "The loss of one server can stop the cluster",
  range_no_majority: "Some keys are not available",
  range_no_leader: "Some keys are not available",
  disk_full: "A disk is full",
  memory_engine_full: "A memory engine is full",
  power_failure: "Some keys are not available after a power failure",
  damage_unrepairable: "A node is damaged",
};

/** @param {import("./rates.js").Sample} sample */
export function showHealth({ overview, node }) {
  const { findings, cluster, processes, servers } = overview;
  const [worst] = findings;
  if (worst?.severity === "critical")
    showVerdict("bad", "Critical", OUTAGES[worst.rule] ?? "Operations are about to fail");
  else if (worst?.severity === "warning") showVerdict("warn", "Warning", "The cluster needs attention");
  else showVerdict("good", "Healthy", "Everything is available");

  const responding = processes.filter((process) => process.figures);
  const checked = `${servers.filter((it) => it.responds).length} of ${counted(servers.length, "server")} responding`;
  fill(find("summary"), cluster ? `${checked} · cluster ${cluster.id.slice(0, 8)}` : checked);
  const [up, all] = [responding, processes].map((list) => list.filter((it) => it.kind === "node").length);
  const figures = [
    ["Nodes", `${up}/${all}`],
    ["Ranges", count(cluster?.ranges)],
    ["Data", cluster ? sizeOfRanges(cluster, cluster.ranges) : count(null)],
    ["Reads/s", rate(node.reads)],
    ["Writes/s", rate(node.writes)],
    ["p99", latency(percentile([...node.readDurations, ...node.writeDurations], 0.99))],
  ];
  fill(find("figures"), ...figures.map(([name, value]) => make("div", make("dt", name), make("dd", value))));
  fill(find("findings"), ...findings.map(findingRow));
}

/** The last verdict must not stay on the page when it cannot be confirmed. @param {boolean} isServerSilent */
export function showUnknownHealth(isServerSilent) {
  const unknown = "The state of the cluster is not known";
  if (isServerSilent) showVerdict("bad", "Disconnected", "The server of this console does not respond");
  else showVerdict("idle", "Unknown", unknown);
  fill(find("summary"), isServerSilent && `${unknown}. Open the console of another server.`);
}

/** @param {string} tone @param {string} word @param {string} headline */
function showVerdict(tone, word, headline) {
  for (const other of ["good", "warn", "bad", "idle"]) find("health").classList.toggle(other, other === tone);
  find("verdict").className = `badge ${tone}`;
  fill(find("verdict"), word);
  fill(find("headline"), headline);
  document.title = tone === "good" ? "RangeDB" : `${word} · RangeDB`;
}

/** @param {Finding} finding */
function findingRow({ severity, rule, problem, remedy }) {
  const text = make("div", make("p.lines", problem), make("p.muted", ...sentence(remedy)));
  const row = make("li", badge(TONES[severity], severity), text);
  row.dataset.rule = rule;
  return row;
}
