// A browser that is logged in to a real lab, and the checks that its scripts share.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import axe from "axe-core";
import type { Page } from "playwright-core";
import { launch, serve } from "./browser";

export const [lab = "", registry = "", screenshots = ""] = process.argv.slice(2);
export const MARKUP = "<img src=x onerror=alert(1) class=injected><b class=injected>";
const DESKTOP = { width: 1360, height: 860 };
const PHONE = { width: 375, height: 740 };

export const weft = (...args: string[]) => execFileSync("weft", args, { encoding: "utf8" });
export const leader = (): string => JSON.parse(weft("status", "-o", "json")).leader;
export const browser = await launch();
export const link = await serve("weft");
/** Console errors, uncaught exceptions, dialogs, and requests to other origins. */
const errors: string[] = [];

async function open(url: string): Promise<Page> {
  const context = await browser.newContext({ viewport: DESKTOP, ignoreHTTPSErrors: true, baseURL: url });
  context.setDefaultTimeout(90_000);
  const page = await context.newPage();
  page.on("console", (it) => it.type() === "error" && errors.push(`${it.text()} ${it.location().url}`));
  page.on("pageerror", (it) => errors.push(String(it)));
  page.on("dialog", (it) => errors.push(`dialog: ${it.message()}`));
  page.on("request", (it) => new URL(it.url()).origin === new URL(url).origin || errors.push(it.url()));
  await page.goto(url);
  return page;
}

export let page = await open(link.href);
export const button = (name: string) => page.getByRole("button", { name, exact: true });
export const card = (name: string) => page.getByRole("region", { name, exact: true });
export const sees = (text: string | RegExp, within = page.locator("body")) => within.getByText(text).first().waitFor();
export const follow = (name: string | RegExp) => page.getByRole("link", { name, exact: true }).first().click();
export const confirm = async (verb: string) => {
  await button(verb).click();
  await page.getByRole("dialog").waitFor({ state: "detached" });
};

/** `expected` matches the errors that the browser logs for requests which the claim makes fail. */
export async function claim(text: string, check: () => Promise<void>, expected?: RegExp) {
  try {
    await check();
    assert.deepEqual(
      errors.splice(0).filter((it) => !expected?.test(it)),
      [],
    );
    console.log(`${process.uptime().toFixed(1).padStart(6)} s  held   console: ${text}`);
  } catch (error) {
    console.log(`FAILED console: ${text}`, error, errors, await page.locator("body").innerText());
    await page.screenshot({ path: `${screenshots}/failure.png`, fullPage: true });
    process.exit(1);
  }
}

/** Checks the view with axe, dark at a phone's width and light at a desktop's. */
export async function audit(name: string) {
  await page.getByText("Loading…").first().waitFor({ state: "detached" });
  assert.equal(await page.locator(".injected").count(), 0);
  if (!(await page.evaluate("'axe' in window"))) await page.evaluate(axe.source);
  for (const [colorScheme, size] of [
    ["dark", PHONE],
    ["light", DESKTOP],
  ] as const) {
    await page.setViewportSize(size);
    await page.emulateMedia({ colorScheme });
    await page.waitForFunction(() => document.documentElement.scrollWidth <= innerWidth);
    const violations = await page.evaluate<axe.Result[]>(
      "axe.run({ resultTypes: ['violations'], preload: false }).then((it) => it.violations)",
    );
    const serious = violations.filter((it) => it.impact === "serious" || it.impact === "critical");
    await page.screenshot({ path: `${screenshots}/${name}-${colorScheme}.png`, fullPage: true, caret: "initial" });
    assert.deepEqual(
      serious.flatMap((it) => it.nodes.map((node) => `${name}: ${node.html} ${node.failureSummary}`)),
      [],
    );
  }
}

export function switchTo(next: Page) {
  page = next;
}

/** Logs in by token at a lead, in a new page. */
export async function logInAs(access: string, name: string, path: string, checkForm?: () => Promise<void>) {
  const dir = mkdtempSync(`${tmpdir()}/weft-`);
  weft("token", "create", name, "--access", access, "--out", `${dir}/token`);
  page = await open(`https://${process.env.WEFT_LEAD?.split(":")[0]}:7445${path}`);
  await page.getByLabel("Token").fill(readFileSync(`${dir}/token`, "utf8").trim());
  rmSync(dir, { recursive: true });
  await checkForm?.();
  await button("Log in").click();
}
