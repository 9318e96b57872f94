// A fleet's life in the console, on a cloud and three shops. `cargo xtask software --only console-fleet` runs it.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import type { Api } from "../src/api/client";
import {
  audit,
  browser,
  button,
  card,
  claim,
  confirm,
  follow,
  lab,
  logInAs,
  MARKUP,
  page,
  sees,
  switchTo,
  weft,
} from "./harness";

const EXAMPLE = readFileSync("../../../examples/fleet.yaml", "utf8");
const FLEET = "/ui/fleets/default/shop";
const MEMBER = "/ui/applications/default/shop-linz";
/** A verdict needs 400 calls and 30 s, and a busy machine makes fewer calls. */
const VERDICT = { timeout: 300_000 };

const editor = () => page.getByLabel("File", { exact: true });
const dialog = () => page.getByRole("dialog");
const plan = () => card("Plan for default/shop");
const row = (table: string, name: RegExp) => card(table).getByRole("row", { name });
/** The buttons that ask before they change something. */
const actions = () =>
  page
    .locator("main button[aria-label]")
    .evaluateAll((all) => all.map((it) => it.textContent).filter((it) => /^\w{3}/.test(it ?? "")));
const instances = (): string[] =>
  JSON.parse(weft("get", "bindings", "-o", "json")).items.map((it: Api["Binding"]) => `${it.slot} ${it.epoch}`);

async function planned(text: string) {
  await editor().fill(text);
  await button("Plan").click();
}

/** Opens the goal from the fleet's page, and returns its text. */
async function openGoal(): Promise<string> {
  await page.goto(FLEET);
  await follow("Goal");
  await page.waitForFunction(() => document.querySelector("textarea")?.value);
  return editor().inputValue();
}

/** Plans the stored goal with each first text replaced by the second. */
async function edit(...changes: [string | RegExp, string][]) {
  let text = await openGoal();
  for (const [old, next] of changes) {
    assert.notEqual(text.replace(old, next), text, `${old} is not in: ${text}`);
    text = text.replace(old, next);
  }
  await planned(text);
  await plan().waitFor();
}

async function apply() {
  await button("Apply").click();
  await card("Sites").waitFor();
}

async function act(verb: string, subject = "default/shop") {
  await button(`${verb} ${subject}`).click();
  await confirm(verb);
}

async function allRun(revision: number) {
  for (const site of ["graz", "linz", "wien"])
    await row("Sites", new RegExp(`^${site} ready ${revision}\\b`)).waitFor();
}

await claim("the example is planned without a warning, under its own name, and applied", async () => {
  await follow("Deploy");
  await page.getByLabel("Name", { exact: true }).fill("other");
  await planned(EXAMPLE);
  await sees("revision 1 for 3 sites", plan());
  assert.ok(await page.getByLabel("Name", { exact: true }).isDisabled());
  assert.deepEqual(await page.locator("main .notice").allInnerTexts(), []);
  await apply();
  await allRun(1);
  assert.deepEqual([...new Set(await actions())], ["Restart", "Delete", "Pin"]);
});

await claim(
  "a mistyped field gets a suggestion, and a refusal names its field once",
  async () => {
    await follow("Deploy");
    await planned(EXAMPLE.replace("command:", "comand:"));
    await sees("did you mean `command`?", card("Mistakes"));
    await planned(EXAMPLE.split("---")[0]?.replace("name: central", "name: shop") ?? "");
    await sees(/^metadata\.name: default\/shop is a fleet/);
    await editor().fill("");
  },
  /status of 400/,
);

await claim("a plan has the fleet's cost, the sites that it does not fit, and those that run on", async () => {
  const requests = (cpu: string) => EXAMPLE.replace(/( *)- name: till\n/, `$&$1  requests: { cpu: ${cpu} }\n`);
  await planned(requests("500m"));
  await sees(/^0\.0*[1-9]\d* EUR\/h$/);
  await planned(requests("64"));
  await sees(/would not run in these sites: graz, linz, wien/, plan());
  await audit("fleet-plan");
  await planned(EXAMPLE.replace("kind: shop", "kind: shpo"));
  await sees("graz, linz, wien. Their members run on until you prune", plan());
  assert.equal(await page.getByText("Stopping in").count(), 0);
  await editor().fill("");
});

await claim("an edit that fails calls is undone, with its site and an event", async () => {
  await edit(["till-1", 'till-2, --fail, "30"']);
  await apply();
  await row("Sites", /^graz .* 2 1 Pin/).waitFor();
  await page.getByText(/^Revision 2 was undone: .*graz/).waitFor(VERDICT);
  await row("Revisions", /^2 .*undone.*graz.*services\.till\.command/).waitFor();
  await allRun(1);
  assert.equal(await card("Sites").getByRole("columnheader", { name: "Wave" }).count(), 0);
  await sees(/undone.*graz/, card("Events"));
  await audit("fleet-undone");
  await follow("Events");
  await page.getByLabel("Filter events").fill("undone");
  await follow("default/shop");
  await card("Revisions").waitFor();
});

await claim("the editor then has the goal in force", async () => {
  const text = await openGoal();
  assert.match(text, /till-1/);
  assert.doesNotMatch(text, /--fail/);
});

await claim("markup in a goal stays text in its plan and in the reason for its undo", async () => {
  await edit([/weft, lab, mock, till-1/, JSON.stringify(MARKUP)]);
  await sees(MARKUP, plan());
  await apply();
  await row("Revisions", /^3 .*undone.*<img src=x/).waitFor(VERDICT);
  await allRun(1);
  await audit("fleet-markup");
});

await claim(
  "the first page leads to a rollout that waits, and a wave that is being judged can be promoted",
  async () => {
    await edit(["till-1", "till-4"], [/( *)- clusterSelector/, "$1- pause: manual\n$1  clusterSelector"]);
    await apply();
    await follow("Mesh");
    await card("Needs attention")
      .getByRole("link", { name: /default\/shop.*wave 1.*promote/ })
      .click(VERDICT);
    await act("Promote");
    await sees("Wave 2 of 2 is being judged");
    await button("Promote default/shop").click();
    await sees("wave 2 passes without a verdict", dialog());
    await confirm("Promote");
    await allRun(4);
  },
);

await claim("a member links to its fleet, and offers only a restart", async () => {
  await follow("linz");
  await card("Placement").waitFor();
  assert.deepEqual(await actions(), []);
  assert.equal(await page.getByRole("link", { name: "Goal" }).count(), 0);
  await audit("member");
  await page.goto(`${MEMBER}/till`);
  await card("Instances").waitFor();
  assert.deepEqual(await actions(), ["Restart"]);
  await follow("History");
  await sees("superseded", card("Versions"));
  assert.deepEqual(await actions(), ["Restart"]);
  await follow("default/shop");
  await card("Revisions").waitFor();
});

await claim("a shop that is cut off is offline since then, and no page is red", async () => {
  const before = instances();
  weft("lab", "cut", "--lab", lab, "linz");
  await row("Sites", /^linz offline since .*\d:\d\d.*catches up/).waitFor();
  await audit("fleet-offline");
  for (const [path, text] of [
    [FLEET, "1 offline"],
    ["/ui/fleets", "1 offline"],
    ["/ui/", /linz.* offline/],
    ["/ui/applications", "offline since"],
    ["/ui/applications?list=services", "offline since"],
    [MEMBER, "Its site is offline since"],
    [`${MEMBER}/till`, "Its site is offline since"],
    ["/ui/nodes", "offline"],
  ] as const) {
    await page.goto(path);
    await sees(text);
    await audit(`offline${path.replace(/\W+/g, "-")}`);
    assert.deepEqual(await page.locator("main .bad, main .lost").allInnerTexts(), [], path);
    assert.doesNotMatch(await page.locator("main").innerText(), /is not ready|start its agent|Waiting alone/, path);
  }
  weft("lab", "heal", "--lab", lab, "linz");
  await page.goto(FLEET);
  await allRun(4);
  assert.deepEqual(instances(), before);
});

await claim("the shops' fallback stays as it is when moved to its own cluster, and its deletion warns", async () => {
  const before = instances();
  await page.goto("/ui/applications/default/central/prices");
  await button("Move prices#0").click();
  await page.getByLabel("To cluster").fill("cloud");
  await confirm("Move");
  await sees("a user moved it there", card("Why there?"));
  assert.deepEqual(instances(), before);
  await follow("default/central");
  await button("Delete default/central").click();
  await sees("It is the fallback of default/shop/prices.", dialog());
  await button("Cancel").click();
});

await claim("sites are filtered by a part of their name or state, and a phone shows a fleet's state", async () => {
  await page.goto(FLEET);
  await page.getByLabel("Filter by name or state").fill(" LIN Read");
  await row("Sites", /^graz/).waitFor({ state: "detached" });
  await row("Sites", /^linz/).waitFor();
  await page.setViewportSize({ width: 320, height: 740 });
  await follow("Fleets");
  for (const text of ["running", "3 ready", "Every site that is online is ready."]) {
    const box = await page.getByText(text, { exact: true }).boundingBox();
    assert.ok(box && box.x + box.width <= 320, text);
  }
  await audit("fleets");
});

await claim("a viewer, and a deployer of another namespace, see the fleet and no button", async () => {
  const admin = page;
  for (const [access, name] of [
    ["viewer", "guest"],
    ["deployer/other", "neighbour"],
  ] as const) {
    await logInAs(access, name, FLEET);
    await row("Revisions", /^2 .*undone.*graz/).waitFor();
    await audit(`fleet-${name}`);
    assert.deepEqual(await actions(), []);
    assert.equal(await page.getByRole("link", { name: "Goal" }).count(), 0);
    await follow("linz");
    await sees(access === "viewer" ? "It belongs to the fleet" : "Your role does not include");
    await page.close();
  }
  switchTo(admin);
  await page.close();
});

await claim(
  "a deployer without the grant for hosts' programs is told why it cannot roll back",
  async () => {
    await logInAs("deployer/default", "engineer", FLEET);
    await button("Roll back to revision 1").click();
    await button("Roll back").click();
    await sees("weft namespace grant default hosts", dialog());
    await button("Cancel").click();
  },
  /status of 403/,
);

await claim("with the grant, a deployer pins a shop, rolls the others back, and releases it", async () => {
  weft("namespace", "grant", "default", "hosts");
  await act("Pin", "wien");
  await row("Sites", /^wien ready 4 pinned/).waitFor();
  await act("Roll back", "to revision 1");
  await row("Sites", /^graz ready 1/).waitFor();
  await row("Sites", /^linz ready 1/).waitFor();
  await row("Sites", /^wien ready 4 pinned/).waitFor();
  await audit("fleet-pinned");
  assert.match(await openGoal(), /till-1/);
  await page.goto(FLEET);
  await act("Release", "wien");
  await allRun(1);
});

await claim("a deployer restarts the fleet, and promotes a wave during its pause of an hour", async () => {
  await edit(["pause: manual", "pause: 1h"]);
  await apply();
  await act("Restart");
  await row("Revisions", /^5 .*rolling out a restart/).waitFor();
  await page.getByText(/watched for \d+ min more/).waitFor(VERDICT);
  await act("Promote");
  await sees("Wave 2 of 2");
  await act("Abort");
  await allRun(1);
});

await claim(
  "a deployer prunes the shops that no longer match, and deletes the fleet",
  async () => {
    await edit(["kind: shop", "ring: pilot"]);
    await apply();
    await row("Sites", /^wien leaving/).waitFor();
    await button("Prune default/shop").click();
    await sees("2 sites: linz, wien", dialog());
    await confirm("Prune");
    await row("Sites", /^wien/).waitFor({ state: "detached" });
    assert.doesNotMatch(weft("get", "applications"), /shop-(linz|wien)/);
    await button("Delete default/shop").click();
    await sees("its members in 1 site", dialog());
    await sees("It has no volume", dialog());
    await confirm("Delete");
    await sees("No goal has spec.fleet");
    assert.doesNotMatch(weft("get", "applications"), /shop/);
  },
  /status of 404 .*default\/shop/,
);

await browser.close();
process.exit(0);
