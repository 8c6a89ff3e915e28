// Writes and deletes keys. Invariants: every write names the version that it replaces; a draft is kept until it is
// saved or cancelled; saving changes no byte that was not edited.

import { explain, Problem, request } from "./api.js";
import { decode, encode, hexText, keyText, parseHex, parseKey } from "./bytes.js";
import { choose, chosen, fill, find, notify } from "./dom.js";
import { size, versionMoment } from "./format.js";
import { keyPath } from "./value.js";

/** @typedef {import("./value.js").Entry} Entry */

const EDITED_BYTES_MAX = 256 << 10;
/** A text area would change these characters, or hide them. */
const NOT_AS_TEXT = /(?![\t\n])[\p{Cc}\p{Bidi_Control}\ufeff]/u;
const TTL_MS_MIN = 1000;

const dialog = find("editor", HTMLDialogElement);
const [keyInput, ttlInput] = ["editor-key", "editor-ttl"].map((id) => find(id, HTMLInputElement));
const valueInput = find("editor-value", HTMLTextAreaElement);
const [saveButton, overwriteButton] = ["editor-save", "editor-overwrite"].map((id) => find(id, HTMLButtonElement));
const [encoding, problem] = [find("editor-encoding"), find("editor-problem")];

export class Editor {
  /** Null for a new key. @type {Entry | null} */
  #original = null;
  /** The version that a refused write has met; undefined if the key did not exist. @type {string | undefined} */
  #newerVersion;
  /** The draft before it was edited. */
  #opened = "";
  /** The last write, if its outcome is unknown. Sent again with its id, it returns its first result. */
  #unsettled = { draft: "", id: "" };
  #onWritten;

  /** @param {(key: string) => Promise<void>} onWritten Also called when a delete has failed. */
  constructor(onWritten) {
    this.#onWritten = onWritten;
    find("editor-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.#save(this.#original?.version);
    });
    dialog.addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) saveButton.click();
    });
    // Escape does not discard a draft; Cancel does.
    dialog.addEventListener("cancel", (event) => valueInput.value === this.#opened || event.preventDefault());
    overwriteButton.addEventListener("click", () => this.#save(this.#newerVersion));
    keyInput.addEventListener("input", () => showRefusal("", false));
    encoding.addEventListener("change", convertDraft);
    find("editor-cancel").addEventListener("click", () => dialog.close());
    find("confirm-cancel").addEventListener("click", () => find("confirm", HTMLDialogElement).close());
  }

  /** @param {string} prefix */
  create(prefix) {
    this.#open(null, prefix, new Uint8Array());
    keyInput.focus();
  }

  /** @param {Entry} entry */
  edit(entry) {
    if (entry.value.length > EDITED_BYTES_MAX) {
      return notify(find("entry-problem"), `The console edits up to ${size(EDITED_BYTES_MAX)}; use rangedb-cli put.`);
    }
    this.#open(entry, entry.key, entry.value);
    valueInput.focus();
  }

  /** Asks first. @param {Entry} entry */
  delete({ key, version }) {
    const question = find("confirm", HTMLDialogElement);
    fill(find("confirm-key"), keyText(key));
    find("confirm-delete").onclick = async () => {
      question.close();
      const deleting = request(keyPath(key), { method: "DELETE", headers: { "If-Match": `"${version}"` } });
      const [result] = await Promise.allSettled([deleting]);
      await this.#onWritten(key);
      if (result.status === "rejected") notify(find("entry-problem"), failure("deleted", result.reason));
    };
    question.showModal();
  }

  /** @param {Entry | null} original @param {string} key @param {Uint8Array} value */
  #open(original, key, value) {
    this.#original = original;
    const text = editableText(value);
    fill(find("editor-title"), original ? `Edit the version of ${versionMoment(original.version)}` : "New key");
    Object.assign(keyInput, { value: keyText(key), readOnly: original !== null });
    choose(encoding, text === null ? "hex" : "text");
    this.#opened = text ?? hexText(value);
    valueInput.value = this.#opened;
    ttlInput.value = original?.expiresAt ? "keep" : "";
    showRefusal("", false);
    dialog.showModal();
  }

  /** @param {string | undefined} version Undefined: the key must not exist. */
  async #save(version) {
    saveButton.disabled = overwriteButton.disabled = true;
    const draft = JSON.stringify([version, keyInput.value, chosen(encoding), valueInput.value, ttlInput.value]);
    const id =
      draft === this.#unsettled.draft ? this.#unsettled.id : crypto.getRandomValues(new Uint32Array(4)).join("-");
    this.#unsettled = { draft: "", id: "" };
    try {
      const key = this.#original?.key ?? parseKey(keyInput.value);
      const body = chosen(encoding) === "hex" ? parseHex(valueInput.value) : encode(valueInput.value);
      const [given, expiresAt] = [ttlInput.value.trim(), this.#original?.expiresAt];
      const ttl = given === "keep" && expiresAt ? `${Math.max(TTL_MS_MIN, expiresAt - Date.now())}ms` : given;
      /** @type {Record<string, string>} */
      const headers = version ? { "If-Match": `"${version}"` } : { "If-None-Match": "*" };
      headers["Idempotency-Key"] = id;
      await request(keyPath(key) + (ttl && `&ttl=${encodeURIComponent(ttl)}`), { method: "PUT", headers, body });
      dialog.close();
      this.#onWritten(key);
    } catch (error) {
      if (error instanceof Problem && error.isOutcomeUnknown) this.#unsettled = { draft, id };
      const isConflict = error instanceof Problem && error.status === 412;
      if (isConflict) this.#newerVersion = error.currentVersion;
      fill(overwriteButton, this.#newerVersion ? "Replace that version" : "Create it again");
      showRefusal(failure("saved", error), isConflict);
    } finally {
      saveButton.disabled = overwriteButton.disabled = false;
    }
  }
}

/** Null if the bytes have to be edited as hex. @param {Uint8Array} bytes */
function editableText(bytes) {
  const text = decode(bytes);
  return text === null || NOT_AS_TEXT.test(text) ? null : text;
}

function convertDraft() {
  try {
    const isHex = chosen(encoding) === "hex";
    const draft = isHex ? hexText(encode(valueInput.value)) : editableText(parseHex(valueInput.value));
    if (draft === null) throw new Error("These bytes are not plain text, so they are edited as hex.");
    valueInput.value = draft;
    notify(problem, "");
  } catch (error) {
    choose(encoding, "hex");
    notify(problem, explain(error));
  }
}

/** @param {string} message @param {boolean} isConflict */
function showRefusal(message, isConflict) {
  notify(problem, message);
  overwriteButton.hidden = !isConflict;
  saveButton.hidden = isConflict;
}

/** @param {string} done @param {unknown} error */
function failure(done, error) {
  if (!(error instanceof Problem)) return explain(error);
  if (error.isOutcomeUnknown) return `It is not known whether the key was ${done}. Trying again is safe.`;
  if (error.status !== 412) return `Not ${done}: ${error.message}`;
  if (!error.currentVersion) return `Not ${done}: the key no longer exists.`;
  return `Not ${done}: the key has another version, written at ${versionMoment(error.currentVersion)}.`;
}
