// What the charts and the map of the ranges share: sharp pixels, the colours of the theme, and when to draw again.

/**
 * @typedef {object} Surface
 * @property {CanvasRenderingContext2D} context Its unit is a pixel of CSS.
 * @property {number} width
 * @property {number} height
 * @property {(name: string) => string} color The value of a variable of console.css, as `rgb(…)`.
 */

/** Clears a canvas. Null while it is not shown. @param {HTMLCanvasElement} canvas @returns {Surface | null} */
export function prepare(canvas) {
  const [width, height, context] = [canvas.clientWidth, canvas.clientHeight, canvas.getContext("2d")];
  if (!width || !context) return null;
  canvas.width = Math.round(width * devicePixelRatio);
  canvas.height = Math.round(height * devicePixelRatio);
  context.scale(devicePixelRatio, devicePixelRatio);
  context.font = `11px ${getComputedStyle(canvas).fontFamily}`;
  context.textBaseline = "middle";
  /** @type {Record<string, string>} */
  const colors = {};
  /** @param {string} name */
  function color(name) {
    if (!colors[name]) {
      // Only a property resolves `light-dark()`.
      canvas.style.color = `var(--${name})`;
      colors[name] = getComputedStyle(canvas).color;
    }
    return colors[name];
  }
  return { context, width, height, color };
}

/** @param {HTMLCanvasElement} canvas @param {() => void} draw Called when the size or the theme changes. */
export function redrawOnChange(canvas, draw) {
  new ResizeObserver(draw).observe(canvas);
  new MutationObserver(draw).observe(document.documentElement, { attributeFilter: ["style"] });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
}

/** @param {Surface} surface @param {string} text @param {number} x @param {number} y @param {CanvasTextAlign} align */
export function label({ context, color }, text, x, y, align) {
  context.fillStyle = color("muted");
  context.textAlign = align;
  context.fillText(text, x, y);
}

/** How far back the charts reach. */
export const HISTORY_MS = 600_000;

/** The time axis grows with the history, in whole minutes. @param {number[]} times In ascending order. */
export function timeSpan(times) {
  const covered = times.length ? times[times.length - 1] - times[0] : 0;
  return Math.min(HISTORY_MS, 60_000 * Math.max(1, Math.floor(covered / 60_000)));
}
