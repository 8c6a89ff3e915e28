// Writes and deletes keys. Invariants: every write names the version that it replaces, and that version was shown; a
// draft is kept until it is saved or cancelled; saving changes no byte that was not edited.

import { explain, Problem, request } from "./api.js";
import { decode, encode, hexText, keyText, parseHex, parseKey } from "./bytes.js";
import { choose, chosen, fill, find, notify } from "./dom.js";
import { size, versionMoment } from "./format.js";
import { facts, jsonError, keyPath, readEntry, showValue } from "./value.js";

/** @typedef {import("./value.js").Entry} Entry */

const EDITED_BYTES_MAX = 256 << 10;
/** A text area would change these characters, or hide them. */
const NOT_AS_TEXT = /(?![\t\n])[\p{Cc}\p{Bidi_Control}\ufeff]/u;
const TTL_MS_MIN = 1000;
/** As a time to live: the expiry of the version that is replaced. */
const KEEP = "keep";
const NEVER = "never";

const dialog = find("editor", HTMLDialogElement);
const [keyInput, ttlInput] = ["editor-key", "editor-ttl"].map((id) => find(id, HTMLInputElement));
const valueInput = find("editor-value", HTMLTextAreaElement);
const buttons = ["save", "overwrite", "anyway", "cancel"].map((id) => find(`editor-${id}`, HTMLButtonElement));
const [saveButton, overwriteButton, anywayButton, cancelButton] = buttons;
const [encoding, problem] = [find("editor-encoding"), find("editor-problem")];

export class Editor {
  /** Null for a new key. @type {Entry | null} */
  #original = null;
  /** The version that a write replaces: the original, or the one shown after a conflict. @type {Entry | null} */
  #replaced = null;
  /** While true, only the button that replaces the other version saves. */
  #isConflict = false;
  /** The fields before they were edited; null once the draft is saved or cancelled. @type {string | null} */
  #opened = null;
  /** The last write, if its outcome is unknown. Sent again unchanged, it returns its first result. */
  #unsettled = { draft: "", id: "", ttl: "" };
  /** The key that has to be read again when the dialog closes. @type {string | null} */
  #outdatedKey = null;
  #onChanged;

  /** @param {(key: string) => Promise<void>} onChanged Called when a key may differ from what the page shows. */
  constructor(onChanged) {
    this.#onChanged = onChanged;
    find("editor-form").addEventListener("submit", () => this.#saveUnlessBroken());
    dialog.addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) saveButton.click();
    });
    overwriteButton.addEventListener("click", () => this.#saveUnlessBroken());
    anywayButton.addEventListener("click", () => this.#save());
    keyInput.addEventListener("input", () => {
      [this.#replaced, this.#isConflict] = [null, false];
      this.#show("");
    });
    valueInput.addEventListener("input", () => anywayButton.hidden || this.#show(""));
    encoding.addEventListener("change", convertDraft);
    cancelButton.addEventListener("click", () => this.#close());
    find("confirm-cancel").addEventListener("click", () => find("confirm", HTMLDialogElement).close());
    this.#guardDraft();
  }

  /** Only Cancel discards a draft without a question. */
  #guardDraft() {
    const hasDraft = () => this.#opened !== null && (fields() !== this.#opened || cancelButton.disabled);
    dialog.addEventListener("cancel", (event) => hasDraft() && event.preventDefault());
    // Browsers close a dialog at the second Escape, whatever the page says.
    dialog.addEventListener("close", () => {
      if (dialog.open) return;
      if (!hasDraft()) return this.#close();
      dialog.showModal();
      valueInput.focus();
    });
    addEventListener("beforeunload", (event) => hasDraft() && event.preventDefault());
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
      await this.#onChanged(key);
      if (result.status === "rejected") notify(find("entry-problem"), failure("deleted", result.reason));
    };
    question.showModal();
  }

  /** @param {Entry | null} original @param {string} key @param {Uint8Array} value */
  #open(original, key, value) {
    [this.#original, this.#replaced, this.#isConflict] = [original, original, false];
    const text = editableText(value);
    fill(find("editor-title"), original ? `Edit the version of ${versionMoment(original.version)}` : "New key");
    Object.assign(keyInput, { value: keyText(key), readOnly: original !== null });
    choose(encoding, text === null ? "hex" : "text");
    valueInput.value = text ?? hexText(value);
    ttlInput.value = unchangedTtl(original);
    ttlInput.placeholder = `${original ? "None" : "None, or the default of its key space"}; for example 30s or 2h`;
    this.#opened = fields();
    this.#show("");
    dialog.showModal();
  }

  #close() {
    if (this.#outdatedKey !== null) this.#onChanged(this.#outdatedKey);
    this.#opened = this.#outdatedKey = null;
    this.#unsettled = { draft: "", id: "", ttl: "" };
    dialog.close();
  }

  /** Asks before a value that is JSON, or a new one that begins like JSON, is saved as something else. */
  #saveUnlessBroken() {
    const stored = [this.#original, this.#replaced].filter((entry) => entry !== null);
    const isMeantAsJson = stored.length
      ? stored.some((entry) => !jsonError(() => decode(entry.value)))
      : /^\s*[{[]/.test(valueInput.value);
    const error = isMeantAsJson && jsonError(() => decode(draftBytes()));
    if (error) this.#show(`Not saved: this is not valid JSON. ${error}`, true);
    else this.#save();
  }

  async #save() {
    const version = this.#replaced?.version;
    const key = this.#original?.key ?? parseKey(keyInput.value);
    const draft = JSON.stringify([version, chosen(encoding), fields()]);
    for (const button of buttons) button.disabled = true;
    let message = "";
    try {
      if (draft !== this.#unsettled.draft) {
        this.#unsettled = { draft, id: crypto.getRandomValues(new Uint32Array(4)).join("-"), ttl: this.#ttl() };
      }
      const { id, ttl } = this.#unsettled;
      /** @type {Record<string, string>} */
      const headers = version ? { "If-Match": `"${version}"` } : { "If-None-Match": "*" };
      headers["Idempotency-Key"] = id;
      const path = keyPath(key) + (ttl && `&ttl=${encodeURIComponent(ttl)}`);
      await request(path, { method: "PUT", headers, body: draftBytes() });
      this.#outdatedKey = key;
      this.#close();
    } catch (error) {
      const isUnknown = error instanceof Problem && error.isOutcomeUnknown;
      const isConflict = error instanceof Problem && error.status === 412;
      if (!isUnknown) this.#unsettled.draft = "";
      if (isUnknown || isConflict) this.#outdatedKey = key;
      message = isConflict ? await this.#readOtherVersion(key) : failure("saved", error);
    }
    this.#show(message);
  }

  /** The time to live to send. Only a new key without one gets the default of its key space. */
  #ttl() {
    const given = ttlInput.value.trim();
    if (given !== KEEP) return given || (this.#original ? NEVER : "");
    if (!this.#replaced)
      throw new Error("Not saved: there is no expiry to keep. Give a time to live, or empty the field.");
    const { expiresAt } = this.#replaced;
    return expiresAt === null ? NEVER : `${Math.max(TTL_MS_MIN, expiresAt - Date.now())}ms`;
  }

  /** Makes the stored version the one to replace, and returns the message about it. @param {string} key */
  async #readOtherVersion(key) {
    try {
      const other = await readEntry(key);
      const isTtlEdited = !this.#original || ttlInput.value.trim() !== unchangedTtl(this.#replaced ?? this.#original);
      if (other && !isTtlEdited) ttlInput.value = unchangedTtl(other);
      [this.#replaced, this.#isConflict] = [other, true];
      return other ? "Not saved: the key has another version." : "Not saved: the key no longer exists.";
    } catch (error) {
      return `Not saved: the key has changed, and its value was not read: ${explain(error)}`;
    }
  }

  /** Shows a message, and offers the one way to save that applies. @param {string} message */
  #show(message, isBrokenJson = false) {
    const other = this.#isConflict ? this.#replaced : null;
    notify(problem, message);
    find("other").hidden = !other;
    if (other) {
      fill(find("other-facts"), `Stored: ${facts(other)}`, other.expiresAt === null && " · does not expire");
      showValue(find("other-value"), other.value, decode(other.value) === null ? "hex" : "text");
    }
    fill(overwriteButton, other ? "Replace that version" : "Create it again");
    for (const button of buttons) button.disabled = false;
    overwriteButton.hidden = !this.#isConflict || isBrokenJson;
    anywayButton.hidden = !isBrokenJson;
    saveButton.disabled = this.#isConflict || isBrokenJson;
  }
}

const fields = () => JSON.stringify([keyInput.value, valueInput.value, ttlInput.value]);

const draftBytes = () => (chosen(encoding) === "hex" ? parseHex(valueInput.value) : encode(valueInput.value));

/** @param {Entry | null} entry */
const unchangedTtl = (entry) => (entry?.expiresAt ? KEEP : "");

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

/** @param {string} done @param {unknown} error */
function failure(done, error) {
  if (!(error instanceof Problem)) return explain(error);
  if (error.isOutcomeUnknown) return `It is not known whether the key was ${done}. Trying again is safe.`;
  if (error.status !== 412) return `Not ${done}: ${error.message}`;
  if (!error.currentVersion) return `Not ${done}: the key no longer exists.`;
  return `Not ${done}: the key has another version, written at ${versionMoment(error.currentVersion)}.`;
}
