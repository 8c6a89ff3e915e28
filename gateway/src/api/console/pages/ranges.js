// The section of the ranges: which part of the map is shown and selected, and the details beside it.

import { keyText } from "./bytes.js";
import { HISTORY_MS, redrawOnChange } from "./canvas.js";
import { badge, fill, find, item, make, onItem, swatch } from "./dom.js";
import { count, counted, rate, sizeOfRanges } from "./format.js";
import { poll } from "./panel.js";
import { CONDITIONS, drawMap, GUTTER, loadSample } from "./range-map.js";

const PAUSE_MS = 1500;
const ZOOM_FACTOR = 8;
/** Zooming ends at this number of ranges. */
const WINDOW_MIN = 16;
/** Nodes that the details of a group name. */
const NAMED_NODES_MAX = 8;

const canvas = find("range-map", HTMLCanvasElement);
/** @type {import("./range-map.js").LoadSample[]} */
let history = [];
/** @type {RangeMap | null} */
let map = null;
/** The ranges to ask for, by their positions; null for all. @type {{first: number, count: number} | null} */
let zoomed = null;
/** The position of the selected range; null selects the most notable one. @type {number | null} */
let selected = null;
/** @type {RangeGroup | undefined} */
let pointed;
let refresh = () => {};

/** @returns {() => void} Loads the map at once. */
export function startRanges() {
  const path = () => (zoomed ? `ranges?first=${zoomed.first}&count=${zoomed.count}` : "ranges");
  refresh = poll({ sections: ["ranges"], path, pauseMs: PAUSE_MS, show });
  redrawOnChange(canvas, draw);
  canvas.addEventListener("pointermove", (event) => point(groupAt(event)));
  canvas.addEventListener("pointerleave", () => point(undefined));
  canvas.addEventListener("click", (event) => select(groupAt(event)?.first ?? null));
  canvas.addEventListener("dblclick", () => zoom(1 / ZOOM_FACTOR));
  canvas.addEventListener("keydown", handleKey);
  find("zoom-in").addEventListener("click", () => zoom(1 / ZOOM_FACTOR));
  find("zoom-out").addEventListener("click", () => zoom(ZOOM_FACTOR));
  onItem(find("notable"), (id) => select(map?.notable.find((range) => `${range.id}` === id)?.first ?? null));
  return refresh;
}

/** @param {RangeMap} loaded */
function show(loaded) {
  const now = Date.now();
  map = loaded;
  history = [...history.filter((sample) => now - sample.time < HISTORY_MS), loadSample(map, now)];
  pointed = map.groups.find((group) => group.first === pointed?.first);
  const { total, first, groups, notable } = map;
  const shown = map.count < total ? `${count(first + 1)} to ${count(first + map.count)} of ` : "";
  const width = groups[0]?.count > 1 ? `, ${groups[0].count} in a column` : "";
  fill(find("range-window"), `${shown}${counted(total, "range")}${total > 1 ? " in key order" : ""}${width}`);
  find("zoom-in", HTMLButtonElement).disabled = map.count <= WINDOW_MIN;
  find("zoom-out", HTMLButtonElement).disabled = map.count === total;
  fill(find("notable"), ...notable.map(notableRow));
  draw();
}

function draw() {
  if (!map) return;
  const hottest = drawMap(canvas, map, history);
  const conditions = new Set(map.groups.map((group) => group.condition));
  fill(
    find("range-legend"),
    ...[...conditions].sort().map((condition) => swatch(...CONDITIONS[condition])),
    swatch("series-0", "leader"),
    swatch("follower", "follower"),
    make("span.scale.row.end", "0", make("i"), `${rate(hottest)} requests/s a range`),
  );
  showSelection();
}

/** The selected range if it is listed singly, otherwise its group. */
function selection() {
  if (!map || selected === null) return map?.notable[0];
  return map.notable.find((range) => range.first === selected) ?? map.groups[columnOf(selected)] ?? map.notable[0];
}

/** @param {number} position */
const columnOf = (position) =>
  map?.groups.findIndex((it) => position >= it.first && position < it.first + it.count) ?? -1;

function showSelection() {
  const [group, cursor] = [pointed ?? selection(), find("range-cursor")];
  cursor.hidden = !group || map?.groups.length === 1;
  if (!map || !group) return;
  const step = (canvas.clientWidth - GUTTER) / map.groups.length;
  cursor.style.left = `${GUTTER + columnOf(group.first) * step}px`;
  cursor.style.width = `${step}px`;
  fill(find("range-details"), ...details(group, map.lost_nodes));
}

/** @param {MouseEvent} event */
function groupAt({ offsetX }) {
  return map?.groups[Math.floor(((offsetX - GUTTER) / (canvas.clientWidth - GUTTER)) * map.groups.length)];
}

/** @param {RangeGroup | undefined} group */
function point(group) {
  pointed = group;
  showSelection();
}

/** @param {number | null} position */
function select(position) {
  selected = position;
  point(undefined);
}

/** Changes the number of ranges that are shown, around the selection. @param {number} factor */
function zoom(factor) {
  if (!map) return;
  const count = Math.max(WINDOW_MIN, Math.ceil((zoomed?.count ?? map.total) * factor));
  selected = selection()?.first ?? 0;
  zoomed = count < map.total ? { first: Math.max(0, selected - Math.floor(count / 2)), count } : null;
  refresh();
}

/** @param {KeyboardEvent} event */
function handleKey(event) {
  if (!map || event.ctrlKey || event.metaKey || event.altKey) return;
  const group = map.groups[columnOf(selection()?.first ?? map.first)];
  const moves = { ArrowLeft: group.first - 1, ArrowRight: group.first + group.count, Home: 0, End: map.total - 1 };
  const target = new Map(Object.entries(moves)).get(event.key);
  if (target !== undefined) {
    const position = Math.max(0, Math.min(map.total - 1, target));
    select(position);
    if (zoomed && columnOf(position) < 0) {
      zoomed.first = Math.max(0, position - Math.floor(zoomed.count / 2));
      refresh();
    }
  } else if (["+", "=", "Enter"].includes(event.key)) zoom(1 / ZOOM_FACTOR);
  else if (["-", "Escape"].includes(event.key)) zoom(ZOOM_FACTOR);
  else return;
  event.preventDefault();
}

/** @param {RangeGroup} group @param {number[]} lost */
function details(group, lost) {
  const nodes = Object.entries(group.replicas).map(([node, [replicas, leaders]]) => {
    const [isLost, isSingle] = [lost.includes(Number(node)), group.count === 1];
    const role = isSingle ? (isLost ? " down" : leaders ? " leads" : "") : `: ${replicas}`;
    return make(`span.chip.${isLost ? "bad" : isSingle && leaders ? "info" : "idle"}`, `node ${node}${role}`);
  });
  const more = nodes.length > NAMED_NODES_MAX && `and ${nodes.length - NAMED_NODES_MAX} more`;
  /** @param {string} base64 @param {string} otherwise */
  const bound = (base64, otherwise) => (base64 ? make("dd.data", keyText(atob(base64))) : make("dd", otherwise));
  const title = group.count > 1 ? `${counted(group.count, "range")}` : `Range ${group.id}`;
  const facts = make(
    "dl.facts",
    ...[make("dt", "From"), bound(group.start_base64, "the first key")],
    ...[make("dt", "Before"), bound(group.end_base64, "the end")],
    ...[make("dt", "Size"), make("dd", sizeOfRanges(group, group.count))],
    ...[make("dt", "Load"), make("dd", `${rate(group.reads)} reads/s, ${rate(group.writes)} writes/s`)],
    ...busyKeys(group),
    ...[make("dt", "Replicas"), make("dd.chips.toolbar", ...nodes.slice(0, NAMED_NODES_MAX), more)],
  );
  return [make("h3.spread", title, badge(...CONDITIONS[group.condition])), facts];
}

/** The sampled keys around the middle half of a range's load. @param {RangeGroup} group */
function busyKeys({ load_quantiles: quantiles }) {
  if (quantiles.length === 0) return [];
  const from = quantiles.findLast(([, before]) => before <= 250) ?? quantiles[0];
  const to = quantiles.find(([, before]) => before >= 750) ?? quantiles[quantiles.length - 1];
  const keys = [...new Set([from, to].map(([key]) => keyText(atob(key))))];
  return [make("dt", "Busy keys"), make("dd.data", keys.join(" to "))];
}

/** @param {RangeGroup} range */
function notableRow(range) {
  const isHealthy = range.condition === "healthy";
  const state = isHealthy
    ? make("span", `${rate(range.reads + range.writes)}/s`)
    : badge(...CONDITIONS[range.condition]);
  const start = make("span.data.cut", keyText(atob(range.start_base64)) || "the first key");
  return make("li", item(`${range.id}`, make("span.muted", `#${range.id}`), start, state));
}
