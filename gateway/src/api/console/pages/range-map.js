// Draws the ranges in key order, one column for each group: condition, size, replicas, and the load over time. For
// the load, the column of a busy range is divided into cells of equal width at the keys that its leader has sampled.

import { keyText } from "./bytes.js";
import { label, prepare, timeSpan } from "./canvas.js";
import { duration, size } from "./format.js";

/** @typedef {import("./canvas.js").Surface} Surface */
/**
 * For each cell its first key, its left edge in columns, and the requests a second that a whole range would have at its
 * density.
 * @typedef {{time: number, starts: string[], end: string, edges: number[], loads: number[]}} LoadSample
 */

/** The colour and the words for each condition. @type {Record<RangeGroup["condition"], [string, string]>} */
export const CONDITIONS = {
  healthy: ["good", "healthy"],
  moving: ["busy", "moving"],
  replica_lags: ["warn", "replica lags"],
  replica_lost: ["warn", "replica down"],
  no_leader: ["bad", "no leader"],
  no_majority: ["bad", "no majority"],
};
/** The width of the labels at the left. */
export const GUTTER = 58;
const LANES = { condition: 10, size: 48, replicas: 160, replica: 14, gap: 10, axis: 20 };
const HEAT_STOPS = 5;
const HEAT_LEVELS = 32;
/** A sample of the load covers at most this time before it. */
const SAMPLE_MS_MAX = 10_000;

/** @param {RangeMap} map @param {number} time @returns {LoadSample} */
export function loadSample({ groups }, time) {
  const cells = groups.flatMap((group, column) => {
    const keys = [group.start_base64, ...group.load_quantiles.map(([key]) => key)];
    const before = [0, ...group.load_quantiles.map(([, permille]) => permille), 1000];
    const load = ((group.reads + group.writes) / group.count) * keys.length;
    return keys.map((key, at) => ({
      start: atob(key),
      edge: column + at / keys.length,
      load: (load * Math.max(0, before[at + 1] - before[at])) / 1000,
    }));
  });
  return {
    time,
    starts: cells.map((cell) => cell.start),
    end: atob(groups.at(-1)?.end_base64 ?? ""),
    edges: cells.map((cell) => cell.edge),
    loads: cells.map((cell) => cell.load),
  };
}

/**
 * @param {HTMLCanvasElement} canvas
 * @param {RangeMap} map
 * @param {LoadSample[]} history Its last sample is that of the map.
 * @returns {number} The load that has the hottest colour.
 */
export function drawMap(canvas, map, history) {
  const surface = prepare(canvas);
  if (!surface || map.groups.length === 0) return 0;
  const { context, width, height, color } = surface;
  const step = (width - GUTTER) / map.groups.length;
  const gap = step > 14 ? 2 : step > 5 ? 1 : 0;
  const edge = (/** @type {number} */ column) => Math.round(GUTTER + column * step);
  /** @param {number} column @param {number} y @param {number} tall @param {string} fill @param {number} [alpha] */
  function cell(column, y, tall, fill, alpha = 1) {
    Object.assign(context, { fillStyle: color(fill), globalAlpha: alpha });
    context.beginPath();
    context.roundRect(edge(column), y, edge(column + 1) - edge(column) - gap, tall, gap);
    context.fill();
    context.globalAlpha = 1;
  }
  /** @param {string} text @param {number} y */
  const name = (text, y) => label(surface, text, GUTTER - 8, y, "right");

  name("state", LANES.condition / 2 + 1);
  const sizeTop = LANES.condition + LANES.gap;
  const largest = Math.max(1, ...map.groups.map((group) => group.size_bytes / group.count));
  name("size", sizeTop + LANES.size - 6);
  name(size(largest), sizeTop + 6);
  for (const [column, group] of map.groups.entries()) {
    cell(column, 0, LANES.condition, CONDITIONS[group.condition][0]);
    const tall = Math.max(2, (LANES.size * group.size_bytes) / group.count / largest);
    cell(column, sizeTop + LANES.size - tall, tall, "bar");
  }

  let y = sizeTop + LANES.size + LANES.gap;
  const row = Math.min(LANES.replica, LANES.replicas / map.nodes.length);
  for (const [index, node] of map.nodes.entries()) {
    if (index % Math.ceil(12 / row) === 0) name(`node ${node}`, y + row / 2);
    const isLost = map.lost_nodes.includes(node);
    for (const [column, group] of map.groups.entries()) {
      const [replicas, leaders] = group.replicas[node] ?? [0, 0];
      const strength = isLost ? 0.8 : (0.25 * replicas + 0.75 * leaders) / group.count;
      if (replicas) cell(column, y, 0.85 * row, isLost ? "bad" : "series-0", strength);
    }
    y += row;
  }

  const [top, bottom] = [Math.round(y) + LANES.gap, height - LANES.axis];
  name("now", top + 6);
  name("load", (top + bottom) / 2);
  name(`−${duration(timeSpan(history.map((sample) => sample.time)))}`, bottom - 6);
  const { starts, edges } = history[history.length - 1];
  const cellEdge = (/** @type {number} */ at) => edge(edges[at] ?? map.groups.length);
  drawKeys(surface, starts, cellEdge, bottom);
  return drawHeat(surface, history, cellEdge, top, bottom);
}

/** @param {Surface} surface @param {string[]} starts @param {(column: number) => number} edge @param {number} y */
function drawKeys(surface, starts, edge, y) {
  let free = 0;
  for (const [column, start] of starts.entries()) {
    if (edge(column) < free) continue;
    const whole = [...(keyText(start) || "first key")];
    const text = whole.length > 18 ? `${whole.slice(0, 8).join("")}…${whole.slice(-8).join("")}` : whole.join("");
    const end = edge(column) + surface.context.measureText(text).width + 4;
    if (end > surface.width) continue;
    label(surface, text, edge(column) + 4, y + 12, "left");
    surface.context.fillRect(edge(column), y + 2, 1, 14);
    free = end + 24;
  }
}

/**
 * @param {Surface} surface
 * @param {LoadSample[]} history
 * @param {(column: number) => number} edge
 * @param {number} top
 * @param {number} bottom
 */
function drawHeat(surface, history, edge, top, bottom) {
  const { context, color } = surface;
  const [newest, span] = [history[history.length - 1], timeSpan(history.map((sample) => sample.time))];
  const y = (/** @type {number} */ time) => Math.round(top + Math.min(1, (newest.time - time) / span) * (bottom - top));
  const rows = history.map((sample, at) => {
    const began = Math.max(history[at - 1]?.time ?? sample.time - 2000, sample.time - SAMPLE_MS_MAX);
    return { y: y(sample.time), tall: y(began) - y(sample.time), sample };
  });
  const shown = rows.filter((row) => row.tall > 0).map((row) => ({ ...row, loads: project(row.sample, newest) }));
  const hottest = Math.max(10, ...shown.map((row) => Math.max(...row.loads)));
  const scale = heatScale(color);
  context.fillStyle = color("sunken");
  context.fillRect(GUTTER, top, edge(newest.starts.length) - GUTTER, bottom - top);
  for (const row of shown) {
    for (const [column, load] of row.loads.entries()) {
      if (load < 0) continue;
      // The root keeps a light load visible beside a hot range.
      context.fillStyle = scale[Math.ceil(Math.sqrt(load / hottest) * HEAT_LEVELS)];
      context.fillRect(edge(column), row.y, edge(column + 1) - edge(column), row.tall);
    }
  }
  if (shown.every((row) => row.loads.every((load) => load <= 0))) {
    label(surface, "No load has been reported yet.", (GUTTER + surface.width) / 2, (top + bottom) / 2, "center");
  }
  return hottest;
}

/**
 * The loads of an earlier sample for the cells of the present one, matched by keys: splits, zooming and the load change
 * the cells. -1 for keys that the sample does not cover.
 * @param {LoadSample} sample
 * @param {LoadSample} present
 */
export function project(sample, present) {
  let first = 0;
  return present.starts.map((start, column) => {
    const end = present.starts[column + 1] ?? present.end;
    // Bounds that were cut may be equal; then the columns are matched by their order.
    if (sample.starts[column] === start && (sample.starts[column + 1] ?? sample.end) === end)
      return sample.loads[column];
    if (sample.end && sample.end <= start) return -1;
    while (first + 1 < sample.starts.length && sample.starts[first + 1] <= start) first++;
    let load = -1;
    for (let at = first; at < sample.starts.length && (!end || sample.starts[at] < end); at++) {
      load = Math.max(load, sample.loads[at]);
    }
    return load;
  });
}

/** The colours from idle to hottest. @param {Surface["color"]} color */
function heatScale(color) {
  const stops = Array.from({ length: HEAT_STOPS }, (_, at) => (color(`heat-${at}`).match(/\d+/g) ?? []).map(Number));
  return Array.from({ length: HEAT_LEVELS + 1 }, (_, level) => {
    const position = (level / HEAT_LEVELS) * (HEAT_STOPS - 1);
    const [from, to] = [stops[Math.floor(position)], stops[Math.ceil(position)]];
    return `rgb(${from.map((part, at) => Math.round(part + (to[at] - part) * (position % 1))).join(" ")})`;
  });
}
