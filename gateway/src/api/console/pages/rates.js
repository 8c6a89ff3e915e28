// Rates and percentiles, from the counters of two consecutive overviews. Pure.

/**
 * What happened between two overviews. A figure that is not known is NaN.
 * @typedef {object} Activity
 * @property {number} reads A second, as `writes`, `requests` and `failures`.
 * @property {number} writes
 * @property {number} requests Reads, writes and all others.
 * @property {number} failures
 * @property {number} cpu In cores.
 * @property {Durations[]} readDurations
 * @property {Durations[]} writeDurations
 */

/**
 * @typedef {object} Sample
 * @property {number} time
 * @property {Overview} overview
 * @property {Map<string, Activity>} servers By `serverName`.
 * @property {Activity} node Of all storage nodes.
 * @property {Activity} gateway
 */

/** After a longer pause, an average would hide what happened. */
const INTERVAL_SECONDS_MAX = 15;

/** @param {Process} server */
export const serverName = (server) => `${server.kind} ${server.id || server.address}`;

/**
 * @param {Sample | undefined} previous
 * @param {Overview} overview
 * @param {number} time
 * @returns {Sample}
 */
export function nextSample(previous, overview, time) {
  const earlier = new Map(previous?.overview.processes.map((server) => [serverName(server), server.figures]));
  /** @type {Map<string, Activity>} */
  const servers = new Map();
  // Servers of one process report the same counters, which are added once.
  /** @type {Record<Process["kind"], Map<string, Activity>>} */
  const processes = { placement: new Map(), node: new Map(), gateway: new Map() };
  for (const server of overview.processes) {
    const [name, now] = [serverName(server), server.figures];
    const before = earlier.get(name);
    if (!now || before?.process !== now.process) continue;
    // The gateway answers with the same survey for a second.
    const activity = now.uptime_ms === before.uptime_ms ? previous?.servers.get(name) : difference(before, now);
    if (!activity) continue;
    servers.set(name, activity);
    processes[server.kind].set(now.process, activity);
  }
  const [node, gateway] = [processes.node, processes.gateway].map((kind) => total([...kind.values()]));
  return { time, overview, servers, node, gateway };
}

/** @param {Figures} before @param {Figures} now @returns {Activity | undefined} */
function difference(before, now) {
  const seconds = (now.uptime_ms - before.uptime_ms) / 1000;
  if (seconds <= 0 || seconds > INTERVAL_SECONDS_MAX) return undefined;
  /** @param {Durations} old @param {Durations} recent @returns {Durations} */
  const added = (old, recent) => ({
    count: recent.count - old.count,
    buckets: recent.buckets.map(([bound, count], index) => [bound, count - (old.buckets[index]?.[1] ?? 0)]),
  });
  const [reads, writes] = [added(before.reads, now.reads), added(before.writes, now.writes)];
  return {
    reads: reads.count / seconds,
    writes: writes.count / seconds,
    requests: (now.requests - before.requests) / seconds,
    failures: (now.failures - before.failures) / seconds,
    cpu: ((now.cpu_seconds ?? Number.NaN) - (before.cpu_seconds ?? Number.NaN)) / seconds,
    readDurations: [reads],
    writeDurations: [writes],
  };
}

/** @param {Activity[]} all @returns {Activity} */
function total(all) {
  /** @param {"reads" | "writes" | "requests" | "failures" | "cpu"} figure */
  const sum = (figure) => (all.length ? all.reduce((sum, one) => sum + one[figure], 0) : Number.NaN);
  return {
    reads: sum("reads"),
    writes: sum("writes"),
    requests: sum("requests"),
    failures: sum("failures"),
    cpu: sum("cpu"),
    readDurations: all.flatMap((one) => one.readDurations),
    writeDurations: all.flatMap((one) => one.writeDurations),
  };
}

/**
 * The seconds within which a share of the requests ended, interpolated within its bucket; NaN without requests.
 * @param {Durations[]} histograms With the same buckets.
 * @param {number} share
 */
export function percentile(histograms, share) {
  const used = histograms.filter((histogram) => histogram.count > 0);
  if (used.length === 0) return Number.NaN;
  const rank = share * used.reduce((sum, histogram) => sum + histogram.count, 0);
  let [lower, below] = [0, 0];
  for (const [index, [upper]] of used[0].buckets.entries()) {
    const count = used.reduce((sum, histogram) => sum + (histogram.buckets[index]?.[1] ?? 0), 0);
    if (count >= rank) return lower + ((upper - lower) * (rank - below)) / (count - below);
    [lower, below] = [upper, count];
  }
  return lower;
}
