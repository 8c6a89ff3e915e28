// A chart of lines over the last minutes. Its legend shows the newest values, or those under the pointer.

import { label, prepare, redrawOnChange, timeSpan } from "./canvas.js";
import { fill, find, make, swatch } from "./dom.js";
import { duration, moment } from "./format.js";

/** @typedef {{name: string, color: string, values: number[]}} Line One value for each time; NaN is a gap. */

const MARGIN = { left: 52, right: 6, top: 8, bottom: 18 };
/** Times that are further apart are not connected. */
const GAP_MS = 15_000;
const LEGEND_ENTRIES_MAX = 6;

/**
 * Adds a chart to the page.
 * @param {{time: number}[]} history
 * @param {string} title
 * @param {(value: number) => string} format
 * @param {number} [base] The axis ends at a round multiple of a power of it.
 * @returns {(lines: Line[]) => void} To be called whenever the history has changed.
 */
export function chart(history, title, format, base = 10) {
  const [canvas, legend, pointed] = [document.createElement("canvas"), make("p.legend"), make("span.muted")];
  /** @type {Line[]} */
  let lines = [];
  /** @type {number | null} */
  let pointerX = null;

  function draw() {
    const [surface, times] = [prepare(canvas), history.map((sample) => sample.time)];
    if (!surface || times.length === 0) return;
    const { context, width, height, color } = surface;
    const [span, now] = [timeSpan(times), times[times.length - 1]];
    const [right, bottom] = [width - MARGIN.right, height - MARGIN.bottom];
    const xs = times.map((time) => right - ((now - time) / span) * (right - MARGIN.left));
    const peaks = lines.map((line) => Math.max(0, ...line.values.filter((it, at) => it > 0 && xs[at] > 0)));
    const top = roundUp(Math.max(0, ...peaks), base);
    const y = (/** @type {number} */ value) => bottom - (value / top) * (bottom - MARGIN.top);
    for (const value of [0, top / 2, top]) {
      context.fillStyle = color("line");
      context.fillRect(MARGIN.left, Math.round(y(value)), right - MARGIN.left, 1);
      label(surface, format(value), MARGIN.left - 6, y(value), "right");
    }
    label(surface, `${duration(span)} ago`, MARGIN.left, height - 6, "left");
    label(surface, "now", right, height - 6, "right");

    context.rect(MARGIN.left, 0, width, height);
    context.clip();
    for (const line of lines) {
      for (const run of runs(times, line.values)) {
        const points = run.map((at) => [xs[at], y(line.values[at])]);
        drawLine(context, points, color(line.color), lines.length <= 4 ? bottom : null);
      }
    }
    const lastPassed = xs.findLastIndex((x) => pointerX === null || x <= pointerX + 2);
    const shown = Math.max(0, lastPassed);
    if (pointerX !== null) {
      context.fillStyle = color("muted");
      context.fillRect(xs[shown], MARGIN.top, 1, bottom - MARGIN.top);
    }
    fill(pointed, pointerX !== null && moment(times[shown]));
    const listed = lines.slice(0, LEGEND_ENTRIES_MAX);
    fill(legend, ...listed.map((it) => swatch(it.color, it.name, make("b", format(it.values[shown])))));
  }

  canvas.setAttribute("aria-hidden", "true");
  find("charts").append(make("figure.card.chart", make("figcaption.spread", title, pointed), canvas, legend));
  redrawOnChange(canvas, draw);
  for (const type of /** @type {const} */ (["pointermove", "pointerleave"])) {
    canvas.addEventListener(type, (event) => {
      pointerX = type === "pointermove" ? event.offsetX : null;
      draw();
    });
  }
  return (shown) => {
    lines = shown;
    draw();
  };
}

/** The indexes of the values, divided at the gaps. @param {number[]} times @param {number[]} values */
function runs(times, values) {
  /** @type {number[][]} */
  const all = [];
  for (const [at, value] of values.entries()) {
    if (!Number.isFinite(value)) continue;
    if (!Number.isFinite(values[at - 1]) || times[at] - times[at - 1] > GAP_MS) all.push([]);
    all[all.length - 1].push(at);
  }
  return all;
}

/**
 * @param {CanvasRenderingContext2D} context
 * @param {number[][]} points
 * @param {string} color
 * @param {number | null} baseline The area above it is shaded.
 */
function drawLine(context, points, color, baseline) {
  const path = new Path2D();
  // A single point is drawn as a dot.
  path.moveTo(points[0][0] - 0.1, points[0][1]);
  for (const [x, y] of points) path.lineTo(x, y);
  Object.assign(context, { strokeStyle: color, lineWidth: 1.75, lineJoin: "round", lineCap: "round" });
  context.stroke(path);
  if (baseline === null) return;
  path.lineTo(points[points.length - 1][0], baseline);
  path.lineTo(points[0][0], baseline);
  const shade = context.createLinearGradient(0, 0, 0, baseline);
  shade.addColorStop(0, color.replace(")", ", 0.2)"));
  shade.addColorStop(1, color.replace(")", ", 0)"));
  context.fillStyle = shade;
  context.fill(path);
}

/** @param {number} value @param {number} base */
function roundUp(value, base) {
  if (value <= 0) return 1;
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  const magnitude = unit * 10 ** Math.floor(Math.log10(value / unit));
  return magnitude * ([1, 2, 3, 4, 6, 8].find((step) => step * magnitude >= value) ?? 10);
}
