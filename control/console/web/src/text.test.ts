import assert from "node:assert/strict";
import { test } from "node:test";
import { bandwidth, decode, figure, span } from "./text";

test("a figure keeps its whole digits and never hides a small value", () => {
  assert.deepEqual([0, 0.000001, 1.235001, 12_346].map(figure), ["0", "0.000001", "1.24", "12,346"]);
  assert.deepEqual([0, 125, 1_540_000].map(bandwidth), ["0 bit/s", "1 kbit/s", "12.3 Mbit/s"]);
  assert.deepEqual([-5, 119_000, 7_200_000].map(span), ["0 s", "119 s", "2 h"]);
});

test("a file is read in its encoding or refused", () => {
  const marked = "\ufeffa: é";
  for (const bytes of [Buffer.from(marked), Buffer.from(marked, "utf16le"), Buffer.from(marked, "utf16le").swap16()]) {
    assert.equal(decode(bytes), "a: é");
  }
  assert.throws(() => decode(Buffer.from("a: é", "latin1")));
});
