// The cells in which the map shows the load. Needs no browser.

import assert from "node:assert/strict";
import { test } from "node:test";
import { loadSample, project } from "../../../gateway/src/api/console/pages/range-map.js";

/** One range with 100 requests a second, and the thousandths of them before some keys. */
function sample(quantiles) {
  const load_quantiles = Object.entries(quantiles).map(([key, before]) => [btoa(key), before]);
  const group = { start_base64: "", end_base64: "", count: 1, reads: 60, writes: 40, load_quantiles };
  return loadSample({ groups: [group] }, 0);
}

test("one range shows its load between the sampled keys", () => {
  const { starts, edges, loads } = sample({ a: 100, h: 200, i: 900 });
  assert.deepEqual(starts, ["", "a", "h", "i"]);
  assert.deepEqual(edges, [0, 0.25, 0.5, 0.75]);
  assert.deepEqual(loads, [40, 40, 280, 40]);
});

test("earlier load stays at its keys", () => {
  const present = sample({ b: 250, h: 500, x: 750 });
  assert.deepEqual(project(sample({ a: 100, h: 200, i: 900 }), present), [40, 40, 280, 40]);
  assert.deepEqual(project(sample({}), present), [100, 100, 100, 100]);
});
