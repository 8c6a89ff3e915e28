// The package as a user meets it: its types, CommonJS and its version.

import { equal, ok } from "node:assert/strict";
import { execFile } from "node:child_process";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { describe, it } from "node:test";
import { promisify } from "node:util";
import { cli, database } from "../../support/launcher.mjs";

describe("package", { concurrency: true }, () => {
  const tools = process.env.RANGEDB_NODE_TOOLS;
  const programs = readdirSync(".").filter((name) => name.endsWith(".ts"));

  for (const [place, options] of [
    ["browsers", ["--lib", "es2022,dom", "--types", ""]],
    ["Node", ["--lib", "es2022", "--typeRoots", join(tools, "@types"), "--types", "node", "--skipLibCheck"]],
  ]) {
    it(`keeps its interface, with strict types for ${place}`, async () => {
      const args = ["--noEmit", "--strict", "--target", "es2022", "--module", "nodenext", ...options, ...programs];
      const { stdout, code } = await promisify(execFile)(join(tools, ".bin/tsc"), args).catch((error) => error);
      equal(code, undefined, stdout);
    });
  }

  it("compiles and runs from CommonJS", async () => {
    const run = promisify(execFile);
    writeFileSync(
      "required.cts",
      `import { Client } from "rangedb";
      new Client("${(await database()).url}").increment("commonjs").then((sum: bigint) => console.log(String(sum)));`,
    );
    await run(join(tools, ".bin/tsc"), ["--strict", "--module", "node16", "--types", "", "required.cts"]);
    // Where Node can require an ES module, it would not load the files for CommonJS.
    const flags = process.features.require_module ? ["--no-experimental-require-module"] : [];
    equal((await run(process.execPath, [...flags, "required.cjs"])).stdout, "1\n");
  });

  it("has the version of the programs", async () => {
    const { version } = JSON.parse(readFileSync("node_modules/rangedb/package.json", "utf8"));
    ok((await cli("--version")).includes(` ${version}`));
  });
});
