// The package as a user meets it: its types, and the examples of its README.

import { equal, ok } from "node:assert/strict";
import { execFile } from "node:child_process";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { describe, it } from "node:test";
import { promisify } from "node:util";
import { cli, database, startScript } from "../../support/launcher.mjs";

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

  it("compiles and runs the fixture of the manual", async () => {
    const run = promisify(execFile);
    writeFileSync("fixture.mts", /^```ts\n(.*?)^```/ms.exec(readFileSync("testing.md", "utf8"))[1]);
    const types = ["--typeRoots", join(tools, "@types"), "--types", "node", "--skipLibCheck"];
    await run(join(tools, ".bin/tsc"), ["--strict", "--module", "nodenext", ...types, "fixture.mts"]);
    const env = { PATH: process.env.RANGEDB_BIN_DIR, TMPDIR: process.env.TMPDIR };
    const { stdout } = await run(process.execPath, ["fixture.mjs"], { env });
    ok(stdout.includes("pass 1"), stdout);
  });

  it("has the version of the programs", async () => {
    const { version } = JSON.parse(readFileSync("node_modules/rangedb/package.json", "utf8"));
    ok((await cli("--version")).includes(` ${version}`));
  });

  it("runs the examples of its README", async () => {
    const readme = readFileSync("node_modules/rangedb/README.md", "utf8");
    const [first, ...later] = [...readme.matchAll(/^```js\n(.*?)^```/gms)].map(([, source]) => source);
    ok(first.includes("new Client()") && later.length > 0 && !later.join().includes("new Client"));
    const start = first.replace("new Client()", "new Client(process.env.URL)");
    const script = startScript([start, ...later.map((source) => `{\n${source}}`)].join("\n"), {
      URL: (await database()).url,
    });
    equal(await script.line(), "sold");
    equal(await script.exited, 0);
  });
});
