// Uses the types that openapi-typescript generates from `openapi.json`: compiled in strict mode, and run against the
// gateway whose URL is the argument.

import assert from "node:assert/strict";
import createClient from "openapi-fetch";
import type { components, paths } from "./schema.js";

type Schemas = components["schemas"];

const client = createClient<paths>({ baseUrl: process.argv[2] });

const writes: Schemas["Write"][] = [
  { op: "put", key: "typed/a", value: "1", ttl_ms: 60_000 },
  { op: "put", key: "typed/b", value_base64: "/w==" },
  { op: "delete", key: "typed/c" },
];
const written = await client.POST("/batch", { body: { writes } });
assert(written.data);
const version: string = written.data.version;

const checked = await client.POST("/batch", {
  body: { conditions: [{ key: "typed/a", version }], then: [{ op: "get", key: "typed/b" }] },
});
assert(checked.data && "succeeded" in checked.data);
assert.equal(checked.data.values[0]?.value_base64, "/w==");

const listed = await client.GET("/keys", { params: { query: { prefix: "typed/", keys_only: true } } });
assert(listed.data && "entries" in listed.data);
assert.deepEqual(
  listed.data.entries.map((entry) => entry.key),
  ["typed/a", "typed/b"],
);

const begun = await client.POST("/transactions", { body: { isolation: "serializable" } });
assert(begun.data);
const committed = await client.POST("/transactions/commit", {
  body: { token: begun.data.token, reads: [{ prefix: "typed/" }], writes: [{ op: "delete", key: "typed/b" }] },
});
assert(committed.data);

const refused = await client.DELETE("/keys/{key}", {
  params: { path: { key: "typed/a" }, header: { "If-None-Match": "*" } },
});
const retry: "safe" | "never" | "outcome_unknown" | undefined = refused.error?.retry;
assert.deepEqual([retry, refused.error?.current_version], ["never", version]);

// What the gateway refuses does not compile.
export const wrongWrites: Schemas["Write"][] = [
  // @ts-expect-error A put has a value.
  { op: "put", key: "a" },
  // @ts-expect-error A write has a key.
  { op: "delete" },
  // @ts-expect-error Only a conditional batch reads.
  { op: "get", key: "a" },
];
export const wrongConditions: Schemas["Condition"][] = [
  // @ts-expect-error A condition has a predicate.
  { key: "a" },
  // @ts-expect-error A version is a string.
  { key: "a", version: 7 },
];
