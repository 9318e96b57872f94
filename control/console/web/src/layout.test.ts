import assert from "node:assert/strict";
import { test } from "node:test";
import { layOut } from "./layout";

/** Each letter is a service, and each pair of letters a link. */
const draw = (services: string, ...links: string[]) =>
  layOut(
    [...services],
    links.map((it) => [it.charAt(0), it.charAt(1)]),
    1_200,
  );

test("callers stand left of their callees", () => {
  const order = [...draw("abc", "ba", "cb").centres].sort(([, a], [, b]) => a.x - b.x);
  assert.equal(order.map(([name]) => name).join(""), "cba");
});

test("only a link between two services of the page has a line", () => {
  assert.deepEqual([...draw("ab", "aa", "ab", "ba", "bz").lines.keys()], ["a,b", "b,a"]);
});

test("services without links fill rows of the available width", () => {
  const { centres, width } = draw("abcdefghij");
  assert.equal(new Set([...centres.values()].map((it) => `${it.x},${it.y}`)).size, 10);
  assert.ok(width > 1_000 && width <= 1_200);
});
