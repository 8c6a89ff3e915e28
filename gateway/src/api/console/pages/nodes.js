// The processes of the cluster: charts of their rates, latencies and disks, and a table of their present state.

import { chart } from "./chart.js";
import { badge, chosen, fill, find, gauge, make } from "./dom.js";
import { count, duration, latency, percent, rate, size } from "./format.js";
import { percentile, serverName } from "./rates.js";

/** @typedef {import("./rates.js").Sample} Sample */

/** The variables `--series-N` of console.css. */
const SERIES_COLORS = 6;
/** Nodes that have a line in a chart; the table has all. */
const LINES_MAX = 24;
/** By the state of a node or the role of a member. Others are faults. @type {Record<string, string>} */
const TONES = { up: "good", leader: "good", follower: "good", learner: "info", draining: "info", drained: "idle" };

/** @param {Sample[]} history The caller adds to it, and then calls the result. */
export function nodePanel(history) {
  const showRequests = chart(history, "Requests a second", rate);
  const showLatencies = chart(history, "Latency", latency);
  const showProcessors = chart(history, "CPU, of one core", percent);
  const showDisks = chart(history, "Disk in use", size, 1024);

  function show() {
    const newest = history.at(-1);
    if (!newest) return;
    const source = chosen(find("source")) === "gateway" ? "gateway" : "node";
    /** @param {string} name @param {string} color @param {(sample: Sample) => number | undefined} value */
    const line = (name, color, value) => ({ name, color, values: history.map((it) => value(it) ?? Number.NaN) });
    showRequests([
      line("all", "series-2", (it) => it[source].requests),
      line("reads", "series-0", (it) => it[source].reads),
      line("writes", "series-1", (it) => it[source].writes),
      ...(source === "gateway" ? [line("failed", "bad", (it) => it.gateway.failures)] : []),
    ]);
    showLatencies([
      line("read p50", "series-2", (it) => percentile(it[source].readDurations, 0.5)),
      line("read p99", "series-0", (it) => percentile(it[source].readDurations, 0.99)),
      line("write p50", "series-3", (it) => percentile(it[source].writeDurations, 0.5)),
      line("write p99", "series-1", (it) => percentile(it[source].writeDurations, 0.99)),
    ]);
    const nodes = newest.overview.processes.filter((it) => it.kind === "node").slice(0, LINES_MAX);
    /** @param {(sample: Sample, node: Process) => number | undefined} value */
    const perNode = (value) =>
      nodes.map((node, at) => line(serverName(node), `series-${at % SERIES_COLORS}`, (it) => value(it, node)));
    showProcessors(perNode((it, node) => it.servers.get(serverName(node))?.cpu));
    showDisks(perNode((it, node) => statusOf(it.overview, node)?.disk?.used_bytes));

    const order = ["node", "placement", "gateway"];
    const rows = tableRows(newest.overview).toSorted((a, b) => order.indexOf(a.main.kind) - order.indexOf(b.main.kind));
    fill(find("processes"), ...rows.map((row) => processRow(newest, row)));
  }

  find("source").addEventListener("change", show);
  return show;
}

/** @param {Overview} overview @param {Process} process */
function statusOf({ cluster }, { kind, id }) {
  return kind === "node" ? cluster?.nodes.find((node) => node.id === id) : undefined;
}

/**
 * A row of the table shows the figures of `main`. `parts` are those of a combined server, and otherwise empty.
 * @typedef {{ main: Process, parts: Process[] }} Row
 */

/**
 * One row for each server. The several nodes of a `dev` keep their own rows.
 * @param {Overview} overview
 * @returns {Row[]}
 */
function tableRows({ servers, processes }) {
  return servers.flatMap((server) => {
    const parts = processes.filter((_, at) => server.parts.includes(at));
    const [main, second] = parts.filter((it) => it.kind === "node");
    return server.is_combined && main && !second ? [{ main, parts }] : parts.map((it) => ({ main: it, parts: [] }));
  });
}

/** @param {Process} process */
const partName = ({ kind, id }) =>
  ({ node: `Node ${id}`, placement: `Placement ${id || ""}`, gateway: "This gateway" })[kind];

/** @param {Overview} overview @param {Process} process */
function roleOf({ cluster }, { kind, id }) {
  return kind === "placement" ? cluster?.members.find((it) => it.id === id)?.role : undefined;
}

/** @param {Sample} sample @param {Row} row */
function processRow({ overview, servers }, { main: process, parts }) {
  const { kind, address, figures } = process;
  const [node, activity] = [statusOf(overview, process), servers.get(serverName(process))];
  const served = kind === "placement" ? undefined : activity;
  const name = parts.length > 0 ? `Server ${address}` : partName(process);
  const roles = parts.map((it) => `${partName(it).trim()} ${roleOf(overview, it) ?? ""}`.trim().toLowerCase());
  const where = parts.length > 0 ? roles : [address];
  const http = figures?.http_address && `HTTP ${figures.http_address}`;
  const place = [...where, node?.locality.filter(Boolean).join("/"), ...storage(process, node), http].filter(Boolean);
  const numbers = [
    count(node?.replicas),
    count(node?.leaders),
    rate(served?.requests),
    latency(served && percentile([...served.readDurations, ...served.writeDurations], 0.99)),
    percent(activity?.cpu),
    percent(figures?.busy),
    size(figures?.memory_bytes),
    count(figures?.connections),
    duration(figures?.uptime_ms),
  ];
  const row = make(
    "tr",
    make("td", make("b", name), make("p.muted.place", place.join(" · "))),
    make("td", stateBadge(overview, process)),
    make("td", node && (node.disk ? diskGauge(node.disk) : make("span.muted", "not known"))),
    ...numbers.map((text) => make("td.number", text)),
  );
  row.dataset.process = serverName(process);
  if (figures) row.title = `release ${figures.release}`;
  return row;
}

/**
 * How a process stores its data, where that differs from the defaults.
 * @param {Process} process @param {StorageNode | undefined} node
 */
function storage({ figures }, node) {
  return [
    node?.engine !== "rocksdb" && node?.engine,
    node?.tier === "cold" && "cold",
    figures?.is_encrypted && "encrypted",
    node?.sync_interval_ms && `syncs every ${node.sync_interval_ms} ms`,
  ];
}

/** @param {Overview} overview @param {Process} process */
function stateBadge(overview, process) {
  const state = roleOf(overview, process) ?? statusOf(overview, process)?.state ?? "up";
  if (!process.figures) return badge("bad", state === "down" ? state : "no response");
  if (statusOf(overview, process)?.rejoining_replicas) return badge("warn", "rejoining");
  if (!process.figures.is_ready) return badge("warn", "not ready");
  return badge(TONES[state] ?? "warn", state);
}

/** @param {Disk} disk */
function diskGauge({ used_bytes, capacity_bytes, state }) {
  const tone = state === "normal" ? "info" : ["low", "tight"].includes(state) ? "warn" : "bad";
  const text = `${size(used_bytes)} of ${size(capacity_bytes)}${state === "normal" ? "" : `, ${state}`}`;
  return gauge(used_bytes / capacity_bytes, tone, text);
}
