// The section Backups says what can be restored.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { after, test } from "node:test";
import { cli, newFolder, startDatabase } from "../../support/launcher.mjs";
import { open, shows, startBrowser, until } from "./harness.mjs";

const server = await startDatabase();
after(() => server.kill("SIGTERM"));
const browser = await startBrowser();
const backup = async (...words) => cli("--endpoints", server.grpc, "admin", "backup", ...words);
const put = () => fetch(`${server.url}/keys/key`, { method: "PUT", body: "value" });
const openBackups = (t) => open(t, browser, `${server.url}/console/#backups`, { timezoneId: "UTC" });
await put();

test("nothing is restorable after the only backup was deleted", async (t) => {
  const [page, folder] = [await openBackups(t), newFolder()];
  const { version } = JSON.parse(await backup("create", folder, "--wait"));
  await shows(page, "#restorable", "restorable up to");
  await backup("delete", folder, version, "--yes");
  await page.locator("#restorable", { hasText: "up to" }).waitFor({ state: "detached" });
  await shows(page, "#restorable", "no restorable backup");
});

test("a backup that fails at its start is listed", async (t) => {
  const [page, file] = [await openBackups(t), `${newFolder()}/file`];
  writeFileSync(file, "");
  await assert.rejects(backup("create", `${file}/backups`));
  await shows(page, "#jobs li:has(.badge.bad):has(.error)", `${file}/backups`);
});

test("a schedule shows the time of its backup apart from that of its change log", async (t) => {
  const [page, folder] = [await openBackups(t), newFolder()];
  await backup("schedule", folder, "--full", "24h", "--log");
  const row = page.locator("#jobs li", { hasText: folder }).first();
  const [version] = await until("the backup is named", async () => /\d{18}/.exec(await row.textContent()));
  const time = new Date(Number(BigInt(version) >> 18n)).toISOString().slice(11, 19);
  const text = await until("the log has passed the backup", async () => {
    await put();
    const text = await row.textContent();
    return text.match(/\d\d:\d\d:\d\d/g).some((it) => it !== time) && text;
  });
  assert.match(text, new RegExp(`as of [\\d -]*${time}.*change log until`, "s"));
});
