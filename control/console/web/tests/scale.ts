// `cargo xtask bench console`: the console on the mesh of weft-bench, with 250 clusters and 10,000 services.

import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { promisify } from "node:util";
import { launch, serve } from "./browser";

const [weft = "", rounds = "", ...flags] = process.argv.slice(2);
const browser = await launch();
const link = await serve(weft);
const page = await browser.newPage({ baseURL: link.origin });
const [tab, system] = [await page.context().newCDPSession(page), await browser.newBrowserCDPSession()];
const follow = (name: string) => page.getByRole("link", { name, exact: true }).first().click();
const sees = (text: string) =>
  page.waitForFunction((text) => document.body?.textContent?.includes(text), text, { polling: 20 });

/** The proportional set size of the largest renderer process, which is the tab's. */
async function megabytes(): Promise<number> {
  const { processInfo } = await system.send("SystemInfo.getProcessInfo");
  const sizes = processInfo
    .filter((it) => it.type === "renderer")
    .map((it) => Number(readFileSync(`/proc/${it.id}/smaps_rollup`, "utf8").match(/^Pss: +(\d+)/m)?.[1]));
  return (Math.max(...sizes) * 1_024) / 1e6;
}

const series = (name: string, limit: number) => ({ name, limit, values: [] as number[] });
const [view, change, memory] = [
  series("first view, ms", 2_000),
  series("a change shows, ms", 1_000),
  series("tab, MB", 200),
];
for (let round = 0; round < Number(rounds); round++) {
  await tab.send("Network.clearBrowserCache");
  let start = performance.now();
  await page.goto(round === 0 ? link.href : "/ui/", { waitUntil: "commit" });
  await sees("10,000 services");
  view.values.push(performance.now() - start);

  await follow("Applications");
  await follow("bench/c000");
  await page.locator(".node").nth(39).waitFor();
  const replicas = round % 2 === 0 ? 2 : 1;
  await promisify(execFile)(weft, ["scale", "bench/c000/s0", String(replicas)]);
  start = performance.now();
  await sees(`/${39 + replicas} ready`);
  change.values.push(performance.now() - start);

  for (const [name, text] of [
    ["s1", "It runs in"],
    ["What if", "per tier"],
    ["Footprint", "By application"],
  ] as const) {
    await follow(name);
    await sees(text);
    memory.values.push(await megabytes());
  }
}
await browser.close();

const rows = [view, change, memory].map(({ name, limit, values }) => {
  const sorted = values.map(Math.round).sort((a, b) => a - b);
  return { name, median: sorted[sorted.length >> 1], worst: Math.max(...sorted), limit };
});
if (flags.includes("--json")) console.log(JSON.stringify({ rows }));
else console.table(rows);
process.exit(flags.includes("--gate") && !rows.every((it) => it.worst <= it.limit) ? 1 : 0);
