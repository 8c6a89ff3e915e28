// Builds and finds elements. Invariant: a string only ever becomes a text node, with its hidden characters made visible.

import { escapeCharacters, HIDDEN } from "./bytes.js";

/** @typedef {Node | string | false | null | undefined} Child */

/**
 * An element of index.html.
 * @template {HTMLElement} [T=HTMLElement]
 * @param {string} id
 * @param {new () => T} [type]
 * @returns {T}
 */
export function find(id, type) {
  const found = document.getElementById(id);
  if (!(found instanceof (type ?? HTMLElement))) throw new Error(`the page has no ${id}`);
  return /** @type {T} */ (found);
}

/**
 * @param {string} selector A tag with its classes, such as `span.badge.good`.
 * @param {...Child} children
 */
export function make(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const made = document.createElement(tag);
  made.classList.add(...classes);
  for (const node of children.flatMap(toNodes)) made.append(node);
  return made;
}

/**
 * Sets the content of an element. What has not changed stays, so that selections and clicks survive an update.
 * @param {HTMLElement} parent
 * @param {...Child} children
 */
export function fill(parent, ...children) {
  const focused = parent.contains(document.activeElement) && document.activeElement?.getAttribute("data-item");
  patch(parent, children.flatMap(toNodes));
  if (focused) findItem(parent, focused)?.focus({ preventScroll: true });
}

/** @param {Node} parent @param {Node[]} children */
function patch(parent, children) {
  const present = [...parent.childNodes];
  for (const surplus of present.slice(children.length)) surplus.remove();
  for (const [at, child] of children.entries()) {
    if (!present[at]) parent.appendChild(child);
    else if (present[at].cloneNode().isEqualNode(child.cloneNode())) patch(present[at], [...child.childNodes]);
    else present[at].replaceWith(child);
  }
}

/**
 * A button of a list. It keeps the focus when `fill` replaces it. Its list handles the clicks: see `onItem`.
 * @param {string} name Unique in the list, and not empty.
 * @param {...Child} children
 */
export function item(name, ...children) {
  const button = make("button.item.row", ...children);
  button.dataset.item = name;
  return button;
}

/** @param {HTMLElement} list @param {string} name @returns {HTMLElement | null} */
export const findItem = (list, name) => list.querySelector(`[data-item="${CSS.escape(name)}"]`);

/** @param {HTMLElement} list @param {(name: string) => void} choose */
export function onItem(list, choose) {
  list.addEventListener("click", ({ target }) => {
    const name = target instanceof Element && target.closest("[data-item]")?.getAttribute("data-item");
    if (name) choose(name);
  });
}

/** Shows a message, or hides its element if there is none. @param {HTMLElement} element @param {string} message */
export function notify(element, message) {
  element.hidden = !message;
  fill(element, message);
}

/** @param {string} tone @param {string} text */
export const badge = (tone, text) => make(`span.badge.${tone}`, text);

/** @param {number} share From 0 to 1. @param {string} tone @param {...Child} caption */
export function gauge(share, tone, ...caption) {
  const level = make(`span.${tone}`);
  level.style.width = `${(100 * Math.min(1, share || 0)).toFixed(1)}%`;
  return make("p.gauge.row.muted.small", make("span.meter", level), ...caption);
}

/** The entry of a legend. @param {string} color The name of a variable of console.css. @param {...Child} children */
export function swatch(color, ...children) {
  const mark = make("i");
  mark.style.background = `var(--${color})`;
  return make("span.row", mark, ...children);
}

/** A sentence of a server, in which commands are between backticks. @param {string} text */
export const sentence = (text) => text.split("`").map((part, index) => (index % 2 ? make("code", part) : part));

/** The chosen one of a group of radio buttons. @param {HTMLElement} group */
export const chosen = (group) => [...group.querySelectorAll("input")].find((input) => input.checked)?.value;

/** @param {HTMLElement} group @param {string} value */
export function choose(group, value) {
  for (const input of group.querySelectorAll("input")) input.checked = input.value === value;
}

/** Line feeds and tabs stay; they have a meaning in values. @param {Child} child @returns {Node[]} */
function toNodes(child) {
  if (typeof child !== "string") return child ? [child] : [];
  return child.split(HIDDEN).flatMap((part, index) => {
    if (index % 2) return [make("span.escape", escapeCharacters(part))];
    return part ? [/** @type {Node} */ (document.createTextNode(part))] : [];
  });
}
