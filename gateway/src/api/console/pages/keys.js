// The key browser: one page of the keys with a prefix, and their changes. The gateway checks every permission; the
// grants only decide what the page offers.

import { explain, getJson } from "./api.js";
import { base64url, keyOf, keyText, parseGrantPrefix, parseKey, prefixEnd } from "./bytes.js";
import { badge, fill, find, findItem, item, make, notify, onItem } from "./dom.js";
import { Editor } from "./editor.js";
import { count, counted, versionMoment } from "./format.js";
import { ValueView } from "./value.js";
import { watch } from "./watch.js";

const PAGE_KEYS_MAX = 100;
const SHOWN_CHANGES_MAX = 50;
/** The pause after typing, and between two updates of the page while keys change. */
const PAUSE_MS = 250;
const CHANGE_TONES = { put: "info", delete: "bad", delete_range: "bad", expire: "idle" };

const [prefixInput, followInput] = ["prefix", "follow"].map((id) => find(id, HTMLInputElement));
const list = find("key-list");

export class KeyBrowser {
  #prefix = "";
  /** The first keys of the pages up to the present one. */
  #starts = [""];
  /** The versions of the keys of the page. @type {Map<string, string>} */
  #keys = new Map();
  /** Where the next page starts; null on the last one. @type {string | null} */
  #next = null;
  /** The newest is the last. @type {KeyChange[]} */
  #changes = [];
  #isValueOutdated = false;
  #update = 0;
  /** Ends the read and the watch of the page. */
  #page = new AbortController();
  #readable;
  #value;

  /** @param {string[]} grants */
  constructor(grants) {
    const writable = prefixesOf(grants, ["write", "admin"]);
    this.#readable = prefixesOf(grants, ["read", "write", "admin"]);
    this.#value = new ValueView((key) => writable.some((prefix) => key.startsWith(prefix)));
    const editor = new Editor(async (key) => {
      await Promise.all([this.#value.open(key), this.#load()]);
    });
    find("new-key").hidden = writable.length === 0;
    find("new-key").addEventListener("click", () => editor.create(this.#prefix));
    find("edit").addEventListener("click", () => this.#value.entry && editor.edit(this.#value.entry));
    find("delete").addEventListener("click", () => this.#value.entry && editor.delete(this.#value.entry));
    this.#offerScopes();
    this.#listen();
  }

  /** Starts or ends the requests, when the browser is shown or left. @param {boolean} isShown */
  setShown(isShown) {
    if (isShown) this.#load();
    else this.#page.abort();
  }

  #offerScopes() {
    if (this.#readable.includes("")) return;
    const scopes = this.#readable.map((prefix) => item(btoa(prefix), make("span.data", keyText(prefix))));
    find("scopes").hidden = false;
    fill(find("scopes"), scopes.length ? "Your roles can read" : "Your roles cannot read any key.", ...scopes);
    onItem(find("scopes"), (name) => {
      prefixInput.value = keyText(atob(name));
      this.#search();
    });
    this.#prefix = this.#readable[0] ?? "";
    this.#starts = [this.#prefix];
    prefixInput.value = keyText(this.#prefix);
  }

  #listen() {
    let typing = 0;
    prefixInput.addEventListener("input", () => {
      clearTimeout(typing);
      typing = setTimeout(() => this.#search(), PAUSE_MS);
    });
    find("search").addEventListener("submit", (event) => {
      event.preventDefault();
      clearTimeout(typing);
      this.#search();
    });
    followInput.addEventListener("change", () => this.#load());
    find("next-page").addEventListener("click", () => this.#turnTo([...this.#starts, this.#next ?? ""]));
    find("previous-page").addEventListener("click", () => this.#turnTo(this.#starts.slice(0, -1)));
    for (const keys of [list, find("change-list")]) onItem(keys, (name) => this.#open(atob(name.split(" ")[0])));
    for (const element of [list, prefixInput]) element.addEventListener("keydown", (event) => this.#step(event));
  }

  #search() {
    this.#prefix = parseKey(prefixInput.value);
    this.#changes = [];
    this.#turnTo([this.#prefix]);
  }

  /** @param {string[]} starts */
  #turnTo(starts) {
    this.#starts = starts;
    for (const id of ["previous-page", "next-page"]) find(id, HTMLButtonElement).disabled = true;
    list.scrollTop = 0;
    this.#load();
  }

  /** @param {string} key */
  #open(key) {
    this.#value.open(key);
    this.#show();
  }

  /** @param {KeyboardEvent} event */
  #step(event) {
    if (event.key !== "ArrowDown" && event.key !== "ArrowUp") return;
    event.preventDefault();
    const keys = [...this.#keys.keys()].sort();
    const at = event.target === prefixInput ? -1 : keys.indexOf(this.#value.key ?? "");
    const key = keys[at + (event.key === "ArrowDown" ? 1 : -1)];
    if (key === undefined) return void (event.key === "ArrowUp" && prefixInput.focus());
    this.#open(key);
    findItem(list, btoa(key))?.focus();
  }

  async #load() {
    this.#page.abort();
    this.#page = new AbortController();
    const [{ signal }, prefix] = [this.#page, this.#prefix];
    const bounds = Object.entries({ start: this.#starts.at(-1), end: prefixEnd(prefix) });
    const query = bounds.map(([name, key]) => (key ? `&${name}=${base64url(key)}` : "")).join("");
    find("changes").hidden = !followInput.checked;
    list.setAttribute("aria-busy", "true");
    showFollowing("connecting");
    try {
      if (!this.#readable.some((it) => prefix.startsWith(it))) throw new Error("your roles cannot read this prefix");
      /** @type {KeyPage} */
      const page = await getJson(`keys?keys_only&encoding=base64url&limit=${PAGE_KEYS_MAX + 1}${query}`, { signal });
      if (signal.aborted) return;
      this.#keys = new Map(page.entries.map((entry) => [keyOf(entry.key, entry.key_base64), entry.version]));
      this.#next = page.cursor ? `${[...this.#keys.keys()].at(-1)}\0` : null;
      notify(find("list-problem"), "");
      const onChanges = (/** @type {KeyChange[]} */ changes) => this.#apply(changes);
      const follower = { onChanges, onState: showFollowing, onGap: () => this.#load() };
      if (followInput.checked) watch(prefix, page.version, signal, follower);
      // The value may have changed before the version at which the watch starts.
      if (followInput.checked && this.#value.key !== null) this.#value.open(this.#value.key);
    } catch (error) {
      if (signal.aborted) return;
      [this.#keys, this.#next] = [new Map(), null];
      notify(find("list-problem"), `Not listed: ${explain(error)}`);
      showFollowing("not started");
    }
    list.removeAttribute("aria-busy");
    this.#show();
  }

  /** @param {KeyChange[]} changes */
  #apply(changes) {
    const [start, chosen] = [this.#starts[this.#starts.length - 1], this.#value.key];
    for (const change of changes) {
      const key = keyOf(change.key, change.key_base64);
      const end = change.kind === "delete_range" ? keyOf(change.end, change.end_base64) : `${key}\0`;
      const covers = (/** @type {string} */ other) => other >= key && (!end || other < end);
      if (change.kind === "delete_range") this.#keys = new Map([...this.#keys].filter(([other]) => !covers(other)));
      else if (change.kind !== "put") this.#keys.delete(key);
      else if (key >= start && (this.#next === null || key < this.#next)) this.#keys.set(key, change.version);
      if (chosen !== null && covers(chosen)) this.#isValueOutdated = true;
    }
    this.#changes = [...this.#changes, ...changes].slice(-SHOWN_CHANGES_MAX);
    this.#update ||= setTimeout(() => this.#showChanges(), PAUSE_MS);
  }

  /** The next update waits for this one, so that a key that changes all the time is still read to its end. */
  async #showChanges() {
    this.#show();
    const key = this.#isValueOutdated ? this.#value.key : null;
    this.#isValueOutdated = false;
    if (key !== null) await this.#value.open(key);
    this.#update = key === null ? 0 : setTimeout(() => this.#showChanges(), PAUSE_MS);
  }

  #show() {
    const keys = [...this.#keys.keys()].sort();
    const surplus = keys.splice(PAGE_KEYS_MAX);
    for (const key of surplus) this.#keys.delete(key);
    this.#next = surplus[0] ?? this.#next;
    const changed = new Set(this.#changes.map((change) => keyOf(change.key, change.key_base64)));
    const entrance = keys.find((key) => key === this.#value.key) ?? keys[0];
    const rows = keys.map((key) => {
      const written = make(changed.has(key) ? "span.changed" : "span.muted", versionMoment(this.#keys.get(key) ?? "0"));
      const button = item(btoa(key), make("span.data.cut", keyText(key)), written);
      // Tab enters the list once; the arrow keys move within it.
      button.tabIndex = key === entrance ? 0 : -1;
      if (key === this.#value.key) button.setAttribute("aria-current", "true");
      return make("li", button);
    });
    const isEmpty = rows.length === 0 && find("list-problem").hidden;
    fill(list, ...rows, isEmpty && make("li.empty", this.#prefix ? "No key has this prefix." : "There are no keys."));
    const isOnlyPage = this.#starts.length === 1 && this.#next === null;
    fill(find("page-summary"), counted(keys.length, "key"), !isOnlyPage && ` on page ${count(this.#starts.length)}`);
    find("previous-page", HTMLButtonElement).disabled = this.#starts.length === 1;
    find("next-page", HTMLButtonElement).disabled = this.#next === null;
    const waiting = this.#changes.length === 0 && make("li.empty", "No key with this prefix has changed yet.");
    fill(find("change-list"), ...this.#changes.toReversed().map(changeRow), waiting);
  }
}

/** @param {string[]} grants @param {string[]} actions */
function prefixesOf(grants, actions) {
  const parts = grants.map((grant) => grant.split(/:(.*)/s)).filter(([action]) => actions.includes(action));
  return [...new Set(parts.map(([, prefix]) => parseGrantPrefix(prefix)))].sort();
}

/** @param {string} problem Empty while changes arrive. */
function showFollowing(problem) {
  find("follow-state").className = `badge ${problem ? "warn" : "good"}`;
  fill(find("follow-state"), problem || "live");
}

/** @param {KeyChange} change */
function changeRow({ kind, key, key_base64, version }) {
  const name = keyOf(key, key_base64);
  const parts = [make("span.data.cut", keyText(name)), make("span.muted", versionMoment(version))];
  return make("li", item(`${btoa(name)} ${version}`, badge(CHANGE_TONES[kind], kind.replace("_", " ")), ...parts));
}
