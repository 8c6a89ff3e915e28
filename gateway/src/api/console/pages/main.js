// Starts the console: the login, the views that the caller may see, the theme and the keyboard.

import { parseAddress } from "./address.js";
import { explain, getJson, hasToken, logIn, logOut, Problem, session } from "./api.js";
import { showBackups } from "./backups.js";
import { HISTORY_MS } from "./canvas.js";
import { showConflicts } from "./conflicts.js";
import { showCosts } from "./costs.js";
import { fill, find, notify } from "./dom.js";
import { showEvents } from "./events.js";
import { showHealth, showUnknownHealth } from "./health.js";
import { startIndexes } from "./indexes.js";
import { KeyBrowser } from "./keys.js";
import { showMoves } from "./moves.js";
import { nodePanel } from "./nodes.js";
import { poll } from "./panel.js";
import { restoreQuery, startQueries } from "./query.js";
import { startRanges } from "./ranges.js";
import { nextSample } from "./rates.js";
import { showReplication } from "./replication.js";

/** Longer than the second for which the gateway shares a survey. */
const OVERVIEW_PAUSE_MS = 1200;
const BACKUPS_PAUSE_MS = 3000;
const CONFLICTS_PAUSE_MS = 3000;
const COSTS_PAUSE_MS = 3000;
const REPLICATION_PAUSE_MS = 2000;
const EVENTS_PAUSE_MS = 2000;
/** A survey waits for placement and then for the processes. */
const SURVEY_TIMEOUT_MS = 15_000;
const CONNECT_PAUSE_MS = 2000;
const THEME = "rangedb-theme";
const VIEWS = ["cluster", "keys", "query", "indexes", "events"];
/** The views that every caller has, each with the field that gets the focus. */
const DATA_VIEWS = new Map(Object.entries({ keys: "prefix", query: "sql" }));

const login = find("login", HTMLDialogElement);
const help = find("help", HTMLDialogElement);
const links = [...find("navigation").querySelectorAll("a")];
/** Null until the caller is known. @type {WhoAmI | null} */
let caller = null;

async function connect() {
  try {
    start(await getJson("auth/whoami"));
  } catch (error) {
    if (error instanceof Problem && error.status === 401) return;
    notify(find("connecting"), `Waiting for the gateway: ${explain(error)}`);
    setTimeout(connect, CONNECT_PAUSE_MS);
  }
}

/** @param {WhoAmI} who */
function start(who) {
  caller = who;
  const isAdministrator = who.grants.includes("admin:");
  notify(find("connecting"), "");
  fill(find("identity"), who.identity !== "anonymous" && who.identity.replace(/^user:/, ""));
  find("log-out").hidden = !hasToken();
  find("navigation").hidden = false;
  find("verdict").hidden = !isAdministrator;
  for (const link of links) link.hidden = !isAdministrator && !DATA_VIEWS.has(link.hash.slice(1));
  const offered = links.filter((link) => !link.hidden);
  startQueries();
  const keys = new KeyBrowser(who.grants);
  const refreshers = isAdministrator ? startPanels() : [];

  function navigate() {
    const { section: wanted, state } = parseAddress(location.hash);
    const link = offered.find((it) => parseAddress(it.hash).section === wanted) ?? offered[0];
    const section = find(parseAddress(link.hash).section);
    const view = VIEWS.includes(section.id) ? section.id : "cluster";
    const isOtherView = find(view).hidden;
    for (const id of VIEWS) find(id).hidden = id !== view;
    for (const other of links) other.ariaCurrent = other === link ? "true" : null;
    if (view === "keys") keys.restore(state);
    else keys.leave();
    if (view === "query") restoreQuery(state);
    if (isOtherView) for (const refresh of refreshers) refresh();
    section.scrollIntoView();
    if (!section.contains(document.activeElement))
      find(DATA_VIEWS.get(view) ?? section.id).focus({ preventScroll: true });
  }
  addEventListener("hashchange", navigate);
  navigate();
}

/** The verdict in the bar stays live in the other views; the other panels pause there. */
function startPanels() {
  /** @type {import("./rates.js").Sample[]} */
  const history = [];
  const showNodes = nodePanel(history);
  poll({
    sections: ["health", "nodes", "moves"],
    path: () => "overview",
    timeoutMs: SURVEY_TIMEOUT_MS,
    pauseMs: OVERVIEW_PAUSE_MS,
    isInEveryView: true,
    onStale: showUnknownHealth,
    show(/** @type {Overview} */ overview) {
      const sample = nextSample(history.at(-1), overview, Date.now());
      history.push(sample);
      while (sample.time - history[0].time > HISTORY_MS) history.shift();
      showHealth(sample);
      showNodes();
      showMoves(overview.cluster);
    },
  });
  return [
    startRanges(),
    poll({ sections: ["costs"], pauseMs: COSTS_PAUSE_MS, show: showCosts }),
    poll({ sections: ["conflicts"], pauseMs: CONFLICTS_PAUSE_MS, show: showConflicts }),
    poll({ sections: ["backups"], pauseMs: BACKUPS_PAUSE_MS, show: showBackups }),
    poll({ sections: ["replication"], pauseMs: REPLICATION_PAUSE_MS, show: showReplication }),
    startIndexes(),
    poll({ sections: ["events"], timeoutMs: SURVEY_TIMEOUT_MS, pauseMs: EVENTS_PAUSE_MS, show: showEvents }),
  ];
}

/** After an expired login the same caller continues, with an open draft. */
async function submitLogin() {
  const [username, password] = ["username", "password"].map((id) => find(id, HTMLInputElement));
  try {
    const who = await logIn(username.value.trim(), password.value);
    password.value = "";
    notify(find("login-problem"), "");
    login.close();
    if (!caller) start(who);
    else if (`${[who.identity, who.grants]}` !== `${[caller.identity, caller.grants]}`) location.reload();
  } catch (error) {
    notify(find("login-problem"), `Not logged in: ${explain(error)}`);
  }
}

function switchTheme() {
  const { style } = document.documentElement;
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  style.colorScheme = isDark ? "light" : "dark";
  localStorage.setItem(THEME, style.colorScheme);
}

/** @param {KeyboardEvent} event */
function handleShortcut(event) {
  const fields = "#prefix, #sql, #query-parameters";
  const target = event.target instanceof Element ? event.target : null;
  const isTyping = target?.matches(fields) || document.querySelector("dialog[open]");
  if (event.key === "Escape" && target?.matches(fields)) {
    event.preventDefault();
    target.closest("section")?.focus();
  }
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  const buttons = new Map(Object.entries({ t: "theme", "?": "show-help", e: "edit", n: "new-key" }));
  const id = buttons.get(event.key);
  const control = id ? find(id) : links.find((link) => link.getAttribute("aria-keyshortcuts") === event.key);
  if (event.key === "/") {
    if (find("keys").hidden) links.find((link) => link.hash.startsWith("#keys"))?.click();
    find("prefix").focus();
  } else if (control?.checkVisibility()) control.click();
  else return;
  event.preventDefault();
}

/** The second click of a double click must not answer the question that the first one raised. @param {MouseEvent} event */
function ignoreRepeatedClick(event) {
  if (event.detail < 2 || !(event.target instanceof Element) || !event.target.closest("dialog button")) return;
  event.preventDefault();
  event.stopPropagation();
}

document.documentElement.style.colorScheme = localStorage.getItem(THEME) ?? "";
session.addEventListener("expired", () => login.open || login.showModal());
// Nothing works without a login, so Escape does not dismiss the dialog.
login.addEventListener("close", () => hasToken() || login.showModal());
find("login-form").addEventListener("submit", submitLogin);
find("log-out").addEventListener("click", () =>
  logOut().catch((error) => notify(find("connecting"), `You are still logged in: ${explain(error)}`)),
);
find("theme").addEventListener("click", switchTheme);
find("show-help").addEventListener("click", () => help.showModal());
find("close-help").addEventListener("click", () => help.close());
// Scripts handle every form.
addEventListener("submit", (event) => event.preventDefault());
addEventListener("keydown", handleShortcut);
addEventListener("click", ignoreRepeatedClick, { capture: true });
connect();
