// The view for indexes: their list with the progress of builds, and the dialog that creates one.

import { addressOf } from "./address.js";
import { explain, Problem, request } from "./api.js";
import { keyText, parseKey } from "./bytes.js";
import { badge, fill, find, gauge, make, notify, sentence } from "./dom.js";
import { count, counted } from "./format.js";
import { poll } from "./panel.js";

const PAUSE_MS = 2000;
/** A comma between quotes is a part of a name. */
const FIELD = /(?:"[^"]*"|[^,])+/g;

const dialog = find("index-dialog", HTMLDialogElement);
const form = find("index-form", HTMLFormElement);

/** @returns {() => void} Loads the list at once. */
export function startIndexes() {
  const refresh = poll({ sections: ["indexes"], pauseMs: PAUSE_MS, show });
  find("new-index").addEventListener("click", () => {
    notify(find("index-problem"), "");
    dialog.showModal();
  });
  find("index-cancel").addEventListener("click", () => dialog.close());
  form.addEventListener("submit", () => create().then(refresh));
  return refresh;
}

async function create() {
  const [name, prefix, fields] = ["name", "prefix", "fields"].map((id) => find(`index-${id}`, HTMLInputElement).value);
  const body = JSON.stringify({
    name: name.trim(),
    prefix_base64: btoa(parseKey(prefix)),
    fields: (fields.match(FIELD) ?? []).map((field) => field.trim()).filter(Boolean),
  });
  const button = find("index-create", HTMLButtonElement);
  button.disabled = true;
  try {
    await request("console/api/indexes", { method: "POST", headers: { "Content-Type": "application/json" }, body });
    form.reset();
    dialog.close();
  } catch (error) {
    const isRefused = error instanceof Problem && error.status >= 400 && error.status < 500;
    notify(find("index-problem"), `${isRefused ? "Not created" : "Not confirmed; check the list"}: ${explain(error)}`);
  }
  button.disabled = false;
}

/** @param {IndexStatus[]} indexes */
function show(indexes) {
  const hint = "There is no index. With one, a query finds keys by the fields of their values without reading all.";
  fill(find("index-list"), ...indexes.map(indexRow), indexes.length === 0 && make("li.empty", hint));
}

/** @param {IndexStatus} index */
function indexRow({ name, prefix_base64, fields, is_ready, replicas, ready_replicas, down_replicas, problems }) {
  const [prefix, tone] = [keyText(atob(prefix_base64)), is_ready ? "good" : "info"];
  const keys = prefix ? make("a.accent.data", prefix) : make("a.accent", "all keys");
  keys.setAttribute("href", addressOf("keys", { prefix }));
  const built = `built on ${count(ready_replicas)} of ${counted(replicas, "replica")}`;
  const text = make(
    "div",
    make("p", make("b", name), " on ", keys, " by", ...fields.flatMap((field) => [" ", make("code.data", field)])),
    gauge(ready_replicas / replicas, tone, built, down_replicas > 0 && `, ${down_replicas} down`),
    ...problems.map((problem) => make("p.error", ...sentence(problem))),
  );
  return make("li", badge(tone, is_ready ? "ready" : "building"), text);
}
