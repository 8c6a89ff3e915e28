// The fragment of the page's address, such as `#keys?prefix=orders/`, which names a section and what it shows.
// Invariant: opening an address neither changes anything nor runs a query.

import { find } from "./dom.js";

/** @param {string} hash */
export function parseAddress(hash) {
  const [section, query] = hash.slice(1).split(/\?(.*)/s);
  return { section, state: new URLSearchParams(query) };
}

/** Empty values are left out. @param {string} section @param {Record<string, string>} state */
export function addressOf(section, state) {
  const query = `${new URLSearchParams(Object.entries(state).filter(([, value]) => value))}`;
  return `#${section}${query && `?${query.replaceAll("%2F", "/")}`}`;
}

/**
 * Puts the state of a section into the address, and into the link that leads back to the section.
 * @param {string} section
 * @param {Record<string, string>} state
 * @param {"pushState" | "replaceState"} step Whether the Back button returns to the state before.
 */
export function remember(section, state, step) {
  const hash = addressOf(section, state);
  find("navigation").querySelector(`[href^="#${section}"]`)?.setAttribute("href", hash);
  if (!find(section).hidden && hash !== location.hash) history[step](null, "", hash);
}
