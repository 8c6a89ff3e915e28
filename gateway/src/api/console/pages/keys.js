// The key browser: one page of a level of the tree, and its changes. The gateway checks every permission; the
// grants only decide what the page offers.

import { remember } from "./address.js";
import { explain } from "./api.js";
import { keyOf, keyText, parseGrantPrefix, parseKey } from "./bytes.js";
import { badge, choose, chosen, fill, find, findItem, item, make, notify, onItem } from "./dom.js";
import { Editor } from "./editor.js";
import { count, counted, versionMoment } from "./format.js";
import { hasKeys, PAGE_ROWS_MAX, TreeLevel } from "./key-tree.js";
import { ValueView } from "./value.js";
import { watch } from "./watch.js";

const SHOWN_CHANGES_MAX = 50;
/** The pause after typing, and between two updates of the page while keys change. */
const PAUSE_MS = 250;
const CHANGE_TONES = { put: "info", delete: "bad", delete_range: "bad", expire: "idle" };

const [prefixInput, followInput] = ["prefix", "follow"].map((id) => find(id, HTMLInputElement));
const list = find("key-list");

export class KeyBrowser {
  #level = new TreeLevel("", "/");
  /** The first keys of the pages up to the present one. */
  #starts = [""];
  /** The keys and branches of the page, with the version of a key. @type {Map<string, string>} */
  #rows = new Map();
  /** Branches that have lost a key, and may be empty. @type {Set<string>} */
  #shrunk = new Set();
  /** Where the next page starts; null on the last one. @type {string | null} */
  #next = null;
  /** The newest is the last. @type {KeyChange[]} */
  #changes = [];
  #isValueOutdated = false;
  #update = 0;
  #typing = 0;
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
      await Promise.all([this.#open(key), this.#load()]);
    });
    find("new-key").hidden = writable.length === 0;
    find("new-key").addEventListener("click", () => editor.create(this.#level.prefix));
    find("edit").addEventListener("click", () => this.#value.entry && editor.edit(this.#value.entry));
    find("delete").addEventListener("click", () => this.#value.entry && editor.delete(this.#value.entry));
    this.#offerScopes();
    this.#listen();
  }

  /** Shows what an address names. @param {URLSearchParams} state */
  async restore(state) {
    const [key, separator] = [state.get("key"), state.get("separator") ?? ""];
    prefixInput.value = state.get("prefix") ?? keyText(this.#readable[0] ?? "");
    followInput.checked = state.has("follow");
    choose(find("separator"), [":", "none"].includes(separator) ? separator : "/");
    await Promise.all([key ? this.#value.open(parseKey(key)) : this.#value.close(), this.#search("replaceState")]);
    revealChosenKey();
  }

  /** Ends the requests. */
  leave() {
    clearTimeout(this.#typing);
    this.#page.abort();
  }

  /** @param {"pushState" | "replaceState"} step */
  #remember(step) {
    const [prefix, key] = [this.#level.prefix, this.#value.key ?? ""].map(keyText);
    const separator = this.#level.separator === "/" ? "" : this.#level.separator || "none";
    remember("keys", { prefix, key, separator, follow: followInput.checked ? "1" : "" }, step);
  }

  /** @param {string} prefix */
  #mayRead(prefix) {
    return this.#readable.some((it) => prefix.startsWith(it));
  }

  #offerScopes() {
    if (this.#readable.includes("")) return;
    const scopes = this.#readable.map((prefix) => item(btoa(prefix), make("span.data", keyText(prefix))));
    find("scopes").hidden = false;
    fill(find("scopes"), scopes.length ? "Your roles can read" : "Your roles cannot read any key.", ...scopes);
    onItem(find("scopes"), (name) => this.#enter(atob(name)));
  }

  #listen() {
    prefixInput.addEventListener("input", () => {
      clearTimeout(this.#typing);
      this.#value.close();
      this.#typing = setTimeout(() => this.#searchAnew("replaceState"), PAUSE_MS);
    });
    find("search").addEventListener("submit", () => this.#searchAnew("replaceState"));
    find("separator").addEventListener("change", () => this.#search("replaceState"));
    followInput.addEventListener("change", () => {
      this.#remember("replaceState");
      this.#load();
    });
    find("next-page").addEventListener("click", () => this.#turnTo([...this.#starts, this.#next ?? ""]));
    find("previous-page").addEventListener("click", () => this.#turnTo(this.#starts.slice(0, -1)));
    onItem(list, (name) => {
      if (this.#level.isBranch(atob(name))) this.#enter(atob(name));
      else this.#open(atob(name)).then(revealChosenKey);
    });
    onItem(find("key-path"), (length) => this.#enter(this.#level.prefix.slice(0, Number(length))));
    onItem(find("change-list"), (name) => this.#open(atob(name.split(" ")[0])));
    for (const element of [list, prefixInput]) element.addEventListener("keydown", (event) => this.#step(event));
  }

  /** @param {"pushState" | "replaceState"} step */
  #search(step) {
    clearTimeout(this.#typing);
    this.#level = new TreeLevel(parseKey(prefixInput.value), chosen(find("separator"))?.replace("none", "") ?? "");
    this.#changes = [];
    this.#remember(step);
    return this.#turnTo([this.#level.prefix]);
  }

  /** Edit and Delete must not act on a key that was chosen before. @param {"pushState" | "replaceState"} step */
  #searchAnew(step) {
    this.#value.close();
    return this.#search(step);
  }

  /** @param {string} prefix */
  async #enter(prefix) {
    const before = this.#level.prefix;
    prefixInput.value = keyText(prefix);
    await this.#searchAnew("pushState");
    if (document.activeElement !== prefixInput) (findItem(list, btoa(before)) ?? list.querySelector("button"))?.focus();
  }

  /** @param {string[]} starts */
  #turnTo(starts) {
    this.#starts = starts;
    for (const id of ["previous-page", "next-page"]) find(id, HTMLButtonElement).disabled = true;
    list.scrollTop = 0;
    return this.#load();
  }

  /** @param {string} key */
  #open(key) {
    const opened = this.#value.open(key);
    this.#remember("replaceState");
    this.#show();
    return opened;
  }

  /** @param {KeyboardEvent} event */
  #step(event) {
    if (event.altKey || event.metaKey) return;
    const focused = atob(document.activeElement?.getAttribute("data-item") ?? "");
    const parent = this.#level.path.findLast((it) => it !== this.#level.prefix && this.#mayRead(it));
    if (event.key === "ArrowRight" && this.#level.isBranch(focused)) this.#enter(focused);
    if (event.key === "ArrowLeft" && focused && parent !== undefined) this.#enter(parent);
    if (event.key !== "ArrowDown" && event.key !== "ArrowUp") return;
    event.preventDefault();
    const rows = [...this.#rows.keys()].sort();
    const row = rows[rows.indexOf(focused) + (event.key === "ArrowDown" ? 1 : -1)];
    if (row === undefined) return void (event.key === "ArrowUp" && prefixInput.focus());
    if (!this.#level.isBranch(row)) this.#open(row);
    findItem(list, btoa(row))?.focus();
  }

  async #load() {
    this.#page.abort();
    this.#page = new AbortController();
    const [{ signal }, { prefix }] = [this.#page, this.#level];
    this.#shrunk.clear();
    find("changes").hidden = !followInput.checked;
    list.setAttribute("aria-busy", "true");
    showFollowing("connecting");
    try {
      if (!this.#mayRead(prefix)) throw new Error("your roles cannot read this prefix");
      const page = await this.#level.read(this.#starts[this.#starts.length - 1], signal);
      if (signal.aborted) return;
      [this.#rows, this.#next] = [page.rows, page.next];
      notify(find("list-problem"), "");
      const onChanges = (/** @type {KeyChange[]} */ changes) => this.#apply(changes);
      const follower = { onChanges, onState: showFollowing, onGap: () => this.#load() };
      if (followInput.checked) watch(prefix, page.version, signal, follower);
      // The value may have changed before the version at which the watch starts.
      if (followInput.checked && this.#value.key !== null) this.#value.open(this.#value.key);
    } catch (error) {
      if (signal.aborted) return;
      [this.#rows, this.#next] = [new Map(), null];
      notify(find("list-problem"), `Not listed: ${explain(error)}`);
      showFollowing("not started");
    }
    list.removeAttribute("aria-busy");
    this.#show();
  }

  /** @param {KeyChange[]} changes */
  #apply(changes) {
    const [start, shown] = [this.#starts[this.#starts.length - 1], this.#value.key];
    for (const change of changes) {
      const key = keyOf(change.key, change.key_base64);
      const end = change.kind === "delete_range" ? keyOf(change.end, change.end_base64) : `${key}\0`;
      const row = this.#level.rowOf(key);
      if (change.kind !== "put") this.#remove(key, end);
      else if (row >= start && (this.#next === null || row < this.#next)) this.#rows.set(row, change.version);
      if (shown !== null && shown >= key && (!end || shown < end)) this.#isValueOutdated = true;
    }
    this.#changes = [...this.#changes, ...changes].slice(-SHOWN_CHANGES_MAX);
    this.#update ||= setTimeout(() => this.#showChanges(), PAUSE_MS);
  }

  /** @param {string} start @param {string} end Empty if there is none. */
  #remove(start, end) {
    for (const row of this.#rows.keys()) {
      if (this.#level.endOf(row) <= start || (end && row >= end)) continue;
      if (this.#level.isBranch(row)) this.#shrunk.add(row);
      else this.#rows.delete(row);
    }
  }

  /** Removes a branch that is empty, unless it gets a key meanwhile. @param {string} branch */
  async #prune(branch) {
    const [rows, version] = [this.#rows, this.#rows.get(branch)];
    this.#shrunk.delete(branch);
    const stays = await hasKeys(branch, this.#page.signal).catch(() => true);
    if (!stays && rows.get(branch) === version) rows.delete(branch);
  }

  /** The next update waits for this one, so that a key that changes all the time is still read to its end. */
  async #showChanges() {
    this.#show();
    const reads = [...this.#shrunk].map((branch) => this.#prune(branch));
    if (this.#isValueOutdated && this.#value.key !== null) reads.push(this.#value.open(this.#value.key));
    this.#isValueOutdated = false;
    if (reads.length > 0) await Promise.all(reads);
    this.#update = reads.length === 0 ? 0 : setTimeout(() => this.#showChanges(), PAUSE_MS);
  }

  /** @param {string[]} rows */
  #showTree(rows) {
    const [level, path] = [this.#level, this.#level.path.filter((prefix) => this.#mayRead(prefix))];
    const parent = path.at(-1) ?? "";
    const changed = new Map(this.#changes.map((it) => [level.rowOf(keyOf(it.key, it.key_base64)), it.version]));
    const entrance = rows.find((row) => row === this.#value.key) ?? rows[0];
    const items = rows.map((row) => {
      const version = (level.isBranch(row) ? changed : this.#rows).get(row);
      const written = version && make(changed.has(row) ? "span.accent" : "span.muted", versionMoment(version));
      const name = make("span.data.cut", keyText(row.slice(parent.length) || row));
      const button = item(btoa(row), name, written);
      // Tab enters the list once; the arrow keys move within it.
      button.tabIndex = row === entrance ? 0 : -1;
      if (row === this.#value.key) button.setAttribute("aria-current", "true");
      return make(level.isBranch(row) ? "li.branch" : "li", button);
    });
    const isEmpty = rows.length === 0 && find("list-problem").hidden;
    const isOnlyPage = this.#starts.length === 1 && this.#next === null;
    const absence = level.prefix ? "No key has this prefix." : "There are no keys.";
    fill(list, ...items, isEmpty && make("li.empty", isOnlyPage ? absence : "This page has no keys."));
    fill(find("key-path"), ...(level.separator ? path.map(pathRow) : []));
    list.style.setProperty("--depth", `${level.separator ? path.length : 0}`);
  }

  #show() {
    // Until the read ends, the rows are those of the previous level or page.
    if (list.hasAttribute("aria-busy")) return;
    const rows = [...this.#rows.keys()].sort();
    const surplus = rows.splice(PAGE_ROWS_MAX);
    for (const row of surplus) this.#rows.delete(row);
    this.#next = surplus[0] ?? this.#next;
    this.#showTree(rows);
    const branches = rows.filter((row) => this.#level.isBranch(row)).length;
    find("page-summary").hidden = !find("list-problem").hidden;
    fill(
      find("page-summary"),
      branches > 0 && `${branches} ${branches === 1 ? "prefix" : "prefixes"}, `,
      counted(rows.length - branches, "key"),
      (this.#starts.length > 1 || this.#next !== null) && ` on page ${count(this.#starts.length)}`,
    );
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

/** @param {string} prefix @param {number} depth @param {string[]} path */
function pathRow(prefix, depth, path) {
  const name = prefix ? make("span.data.cut", keyText(prefix.slice(path[depth - 1]?.length))) : "All keys";
  const row = make("li.branch", item(`${prefix.length}`, name));
  row.style.setProperty("--depth", `${depth}`);
  return row;
}

/** Scrolls to the row, and to the value, which a narrow window shows below the list. */
function revealChosenKey() {
  for (const shown of [list.querySelector("[aria-current]"), find("entry")])
    shown?.scrollIntoView({ block: "nearest" });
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
