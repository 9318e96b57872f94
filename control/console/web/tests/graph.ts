// The application's graph in Chromium, with the built assets and a mocked API. An argument names a folder for screenshots.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { gunzipSync } from "node:zlib";
import axe from "axe-core";
import type { Page } from "playwright-core";
import type { Api } from "../src/api/client";
import { launch } from "./browser";
import { chain, large, small } from "./graph-fixtures";

const [screenshots] = process.argv.slice(2);
const [DESKTOP, PHONE] = [1360, 390];
const TYPES: Record<string, string> = {
  "console.js": "text/javascript",
  "console.css": "text/css",
  "icon.svg": "image/svg+xml",
};
const browser = await launch();
let page: Page;

async function claim(text: string, status: Api["ApplicationStatus"], width: number, check: () => Promise<void>) {
  const isMobile = width === PHONE;
  page = await browser.newPage({
    viewport: { width, height: 860 },
    isMobile,
    hasTouch: isMobile,
    deviceScaleFactor: isMobile ? 2 : 1,
  });
  page.setDefaultTimeout(90_000);
  const answers: Record<string, unknown> = {
    "/auth/session": { logged_in: true, methods: [] },
    "/v1/whoami": { name: "guest", role: "viewer", namespaces: [] } satisfies Api["Caller"],
    "/v1/applications/default/shop/status": status,
  };
  // Every request ends here. The other cards of the page get a 404.
  await page.route("**", (route) => {
    const path = new URL(route.request().url()).pathname;
    if (!path.startsWith("/ui/"))
      return route.fulfill({ status: answers[path] ? 200 : 404, json: answers[path] ?? { error: "not mocked" } });
    const file = Object.keys(TYPES).find((it) => path === `/ui/${it}`) ?? "index.html";
    return route.fulfill({
      contentType: TYPES[file] ?? "text/html",
      body: gunzipSync(readFileSync(`../dist/${file}.gz`)),
    });
  });
  await page.goto("https://console.test/ui/applications/default/shop");
  await page
    .locator(".node")
    .nth(status.total - 1)
    .waitFor();
  await check();
  assert.deepEqual(await page.pageErrors(), []);
  await page.close();
  console.log(`${process.uptime().toFixed(1).padStart(6)} s  held   graph: ${text}`);
}

const button = (name: string) => page.getByRole("button", { name, exact: true });
const service = (name: string) => page.getByTitle(new RegExp(`^${name} in `));
const bounds = () => service("checkout").evaluate((it): DOMRect => it.getBoundingClientRect().toJSON());

/** Waits until the box of `checkout` meets a condition. */
async function until(holds: (box: DOMRect) => boolean) {
  const deadline = Date.now() + 20_000;
  while (!holds(await bounds())) assert.ok(Date.now() < deadline, `timed out: ${holds}`);
  return bounds();
}

/** Runs in the page. */
function findFlaws() {
  const flaws = new Set<string>();
  if (document.documentElement.scrollWidth > document.documentElement.clientWidth) flaws.add("the page is too wide");
  for (const [container, selector] of [
    [".zoom-frame", ".node"],
    [".zoom-frame", ".graph"],
    [".node", "strong, b, .dot, .spread > *, .places > *, .call"],
  ] as const)
    for (const parent of document.querySelectorAll(container)) {
      const outer = parent.getBoundingClientRect();
      const all = [...parent.querySelectorAll(selector)].filter((it) => it.checkVisibility());
      for (const [index, it] of all.entries()) {
        const a = it.getBoundingClientRect();
        const excess = Math.max(outer.left - a.left, a.right - outer.right, outer.top - a.top, a.bottom - outer.bottom);
        if (excess > 1 || it.scrollWidth > it.clientWidth + 1) flaws.add(`${it.textContent} is clipped`);
        for (const other of all.slice(0, index)) {
          const b = other.getBoundingClientRect();
          if (Math.min(a.right - b.left, b.right - a.left, a.bottom - b.top, b.bottom - a.top) > 0.5)
            flaws.add(`${it.textContent} overlaps ${other.textContent}`);
        }
      }
    }
  const boxes = [...document.querySelectorAll(".node")].map(
    (it) => [it.textContent, it.getBoundingClientRect()] as const,
  );
  for (const line of document.querySelectorAll<SVGPathElement>(".graph path"))
    for (let at = line.getTotalLength(); at > 0; at -= 10) {
      const { x, y } = line.getPointAtLength(at).matrixTransform(line.getScreenCTM() ?? undefined);
      for (const [name, box] of boxes)
        if (Math.min(x - box.left, box.right - x, y - box.top, box.bottom - y) > 1) flaws.add(`a line crosses ${name}`);
    }
  return [...flaws];
}

async function inspect(name: string) {
  for (const colorScheme of screenshots ? (["dark", "light"] as const) : []) {
    await page.emulateMedia({ colorScheme });
    const { width = 0 } = page.viewportSize() ?? {};
    await page.setViewportSize({ width, height: 2_400 });
    await page
      .getByRole("region", { name: "Placement" })
      .screenshot({ path: `${screenshots}/${name}-${colorScheme}.png` });
  }
  assert.deepEqual(await page.evaluate(findFlaws), []);
}

for (const [status, chosen, lines] of [
  [small, "checkout", 15],
  [large, "orders", 47],
  [chain, "s3", 23],
] as const)
  for (const width of [DESKTOP, PHONE])
    await claim(`${status.total} services fit ${width} px, and nothing overlaps`, status, width, async () => {
      await inspect(`${status.total}-${width}`);
      assert.equal(await page.locator("g.call").count(), lines);
      if (width === DESKTOP)
        assert.ok(((await service(chosen).boundingBox())?.width ?? 0) > 130, "the boxes are legible");
      await service(chosen).click();
      await inspect(`${status.total}-${width}-chosen`);
    });

await claim("a chosen service has a URL, and shows its links with their figures", small, DESKTOP, async () => {
  await page.getByRole("row", { name: "frontend → ads failing 24/s 12.5% fail" }).waitFor();
  assert.match(await service("cart").innerText(), /store-17 → dublin/);
  await service("checkout").click();
  await page.reload();
  await page.getByRole("row", { name: "checkout → shipping slow 36/s none 840 ms 2,520 ms" }).waitFor();
  assert.match(await service("shipping").innerText(), /in: 36\/s · 840 ms/);
  assert.equal(await page.locator("g.chosen").count(), 7);
  assert.equal(await page.getByText("Open checkout").getAttribute("href"), "/ui/applications/default/shop/checkout");
  await page.evaluate(axe.source);
  for (const colorScheme of ["dark", "light"] as const) {
    await page.emulateMedia({ colorScheme });
    const { violations } = await page.evaluate<axe.AxeResults>("axe.run('.zoom', { preload: false })");
    assert.deepEqual(
      violations.flatMap((it) => it.nodes.map((node) => node.html + node.failureSummary)),
      [],
    );
  }
  await service("checkout").press("Escape");
  await page.waitForURL((it) => it.search === "");
});

const changing = structuredClone(small);
await claim("mouse and keys zoom and pan, a poll moves nothing, and the page scrolls", changing, DESKTOP, async () => {
  const fitted = await bounds();
  await button("Zoom in").click();
  const near = await until((it) => it.width > 1.4 * fitted.width);
  await page.mouse.move(near.x, near.y);
  await page.keyboard.down("Control");
  await page.mouse.wheel(0, -100);
  await page.keyboard.up("Control");
  await until((it) => it.width > near.width && Math.hypot(it.x - near.x, it.y - near.y) < 3);
  await page.mouse.move(near.x + 20, near.y + 20);
  await page.mouse.down();
  await page.mouse.move(near.x + 120, near.y + 20, { steps: 5 });
  await page.mouse.up();
  const dragged = await until((it) => Math.abs(it.x - near.x - 100) < 4);
  assert.equal(new URL(page.url()).search, "");
  changing.links.reverse();
  for (const it of changing.loads) it.cpu_percent = 99;
  await service("checkout").getByText("99% CPU").waitFor();
  assert.deepEqual(await bounds(), dragged);
  await page.keyboard.press("ArrowRight");
  await until((it) => it.x <= dragged.x - 39);
  await page.keyboard.press("0");
  await until((it) => it.width === fitted.width && it.x === fitted.x);
  await page.mouse.wheel(0, 200);
  await page.waitForFunction(() => scrollY >= 200);
});

await claim("two fingers zoom, and one pans or scrolls the page", small, PHONE, async () => {
  const session = await page.context().newCDPSession(page);
  const fitted = await bounds();
  const { y } = fitted;
  async function touch(fingers: (moved: number) => { x: number; y: number }[]) {
    for (let moved = 0; moved <= 60; moved += 10)
      await session.send("Input.dispatchTouchEvent", {
        type: moved ? "touchMove" : "touchStart",
        touchPoints: fingers(moved),
      });
    await session.send("Input.dispatchTouchEvent", { type: "touchEnd", touchPoints: [] });
  }
  await touch((moved) => [160 - moved, 220 + moved].map((x) => ({ x, y })));
  const near = await until((it) => it.width > 2.5 * fitted.width);
  await touch((moved) => [{ x: 200 - moved, y }]);
  await until((it) => it.x < near.x - 30);
  await button("Fit").click();
  await until((it) => it.width === fitted.width);
  await touch((moved) => [{ x: 200, y: y - moved }]);
  await page.waitForFunction(() => scrollY > 0);
});

await browser.close();
