import assert from "node:assert/strict";
import { test } from "node:test";
import { rank, stack } from "./layout";

test("callers stand left of their callees", () => {
  const positions = rank(
    ["db", "api", "web"],
    [
      ["web", "api"],
      ["api", "db"],
      ["db", "elsewhere"],
    ],
  );
  assert.deepEqual(
    ["web", "api", "db"].map((it) => positions.get(it)?.column),
    [0, 1, 2],
  );
});

test("no two services share a cell, with cycles or without links", () => {
  const services = [..."abcdefghij"];
  const { cells, rows } = stack(
    services,
    rank(services, [
      ["a", "b"],
      ["b", "a"],
      ["a", "a"],
      ["a", "c"],
    ]),
  );
  assert.equal(new Set(cells.map((it) => `${it.column},${it.row}`)).size, services.length);
  assert.ok(cells.every((it) => it.row >= 0 && it.row <= rows - 1));
});
