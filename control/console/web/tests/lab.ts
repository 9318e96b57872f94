// The console against a real lab. `cargo xtask software --only console` runs it on one of the lab's machines.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, get } from "node:http";
import type { AddressInfo } from "node:net";
import { setTimeout } from "node:timers/promises";
import {
  audit,
  browser,
  button,
  card,
  claim,
  confirm,
  follow,
  lab,
  leader,
  link,
  logInAs,
  MARKUP,
  page,
  registry,
  sees,
  switchTo,
  weft,
} from "./harness";

const SHOP = "/ui/applications/default/shop";

await claim("the link logs in, with a cookie that scripts cannot read", async () => {
  await sees("cloud and edge", card("Paths"));
  assert.equal(new URL(page.url()).hash, "");
  assert.deepEqual(
    (await page.context().cookies()).map((it) => [it.httpOnly, it.sameSite]),
    [[true, "Strict"]],
  );
  await page.keyboard.press("Tab");
  assert.equal(await page.locator(":focus").innerText(), "Skip to the content");
});

await claim("a mistake shows at its line, and a name full of markup stays text", async () => {
  await follow("Deploy");
  const editor = page.getByLabel("File", { exact: true });
  await editor.fill(
    `apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: { name: shop }\nspec:\n  services:\n    - name: "${MARKUP}"\n      image: nginx\n`,
  );
  await button("Plan").click();
  await sees(MARKUP.slice(0, 40), card("Mistakes"));
  assert.deepEqual(await page.locator(".editor .bad").allInnerTexts(), ["6"]);
  assert.ok(await button("Apply").isDisabled());
  await audit("mistake");
  await editor.fill("");
});

await claim("a dropped Compose file is planned, applied and ready", async () => {
  const files = {
    "compose.yaml": readFileSync("tests/compose.yaml", "utf8"),
    ".env": `REGISTRY=${registry}`,
    "greeting.txt": MARKUP,
  };
  const dataTransfer = await page.evaluateHandle((files) => {
    const transfer = new DataTransfer();
    for (const [name, text] of Object.entries(files)) transfer.items.add(new File([text], name));
    return transfer;
  }, files);
  await page.locator("form").dispatchEvent("drop", { dataTransfer });
  await button("Plan").click();
  await sees("web#0", card("Plan for default/shop"));
  assert.doesNotMatch(weft("get", "applications"), /shop/);
  await audit("deploy");
  await button("Apply").click();
  await sees("2/2 ready");
});

await claim("the graph shows calls and refused calls", async () => {
  await page.getByTitle(/^visitor in /).click();
  await sees(/^[1-9][\d.]*\/s$/, card("Placement"));
  await page.getByTitle(/^absent in .* refused$/).waitFor();
});

/** The visitor's last count of served and failed requests. */
async function visits() {
  const [, served, failed] =
    [...(await page.getByRole("log").innerText()).matchAll(/served (\d+) failed (\d+)/g)].at(-1) ?? [];
  return { served: Number(served), failed: Number(failed) };
}

await claim("a log line full of markup stays text", async () => {
  await follow("visitor");
  await follow("Logs");
  await sees(MARKUP, page.getByRole("log"));
  await audit("logs");
});

await claim("a move under load is seen step by step, and no request fails", async () => {
  await page.goto(SHOP);
  await page.getByTitle("web in cloud: 1 ready").waitFor();
  const watcher = page;
  const steps = await page.evaluateHandle(() => {
    const seen = new Set<string | null | undefined>();
    new MutationObserver(() => {
      if (document.querySelector(".node.moving")) seen.add(document.querySelector("[aria-current=step]")?.textContent);
    }).observe(document.body, { subtree: true, childList: true, attributes: true });
    return seen;
  });
  switchTo(await page.context().newPage());
  await page.goto(`${SHOP}/web`);
  await button("Move web#0").click();
  await page.getByLabel("To cluster").fill("edge");
  await confirm("Move");
  await page.close();
  switchTo(watcher);
  await sees("Done", page.locator("[aria-current=step]"));
  await page.getByTitle("web in edge: 1 ready").waitFor();
  const seen = await steps.evaluate((it) => [...it]);
  assert.match(seen.join(), /Start the new instance.*Drain connections/);
  await sees("cloud → edge", card("Past moves"));
  await audit("application");
  await page.goto(`${SHOP}/visitor?view=logs`);
  await sees("served ");
  await sees(`served ${(await visits()).served + 10} failed`);
  assert.equal((await visits()).failed, 0);
});

await claim("a service explains its place, with a bar for each cluster", async () => {
  await page.goto(`${SHOP}/web`);
  await sees("There it takes", card("Why there?"));
  assert.equal(await card("Why there?").getByRole("img").count(), 3);
  await audit("service");
});

await claim("a what-if is drawn, has a URL, and changes nothing", async () => {
  await follow("What if");
  await page.getByRole("checkbox", { name: "edge" }).click();
  await sees(/edge → /, card("Plan for default/shop"));
  await page.getByRole("slider", { name: "Energy" }).press("End");
  await page.getByLabel("Price of a vCPU in cloud").fill("5");
  await sees("edge → fog", card("Plan for default/shop"));
  await page.reload();
  await sees("edge → fog", card("Plan for default/shop"));
  await audit("what-if");
  assert.match(weft("get", "bindings"), /web#0.*edge/);
});

await claim("a service is restarted and rolled back", async () => {
  await page.goto(`${SHOP}/web?view=history`);
  await button("Restart web").click();
  await confirm("Restart");
  await button("Roll back to revision 1").click();
  await audit("history");
  await confirm("Roll back");
  await card("Versions")
    .getByRole("row", { name: /^1 (current|updating)/ })
    .waitFor();
});

await claim("a restart shows with its exit code, and a node with its memory use", async () => {
  await page.goto(`${SHOP}/visitor`);
  weft("exec", "default/shop/visitor#0", "--", "sh", "-c", ": >/tmp/crash");
  await sees("visitor#0: exited with code 7", card("Events"));
  await follow("Nodes");
  await page
    .getByRole("row", { name: / MiB used/ })
    .first()
    .waitFor();
});

await claim("the footprint, the lists and the mesh show the application", async () => {
  await follow("Footprint");
  await sees("default/shop", card("By application"));
  await audit("footprint");
  await follow("Applications");
  await sees("default/shop");
  await audit("applications");
  await page.getByLabel("Filter by name").fill("other");
  await sees("Nothing matches");
  await follow("Mesh");
  await sees("3 services");
  await audit("mesh");
});

const admin = page;

await claim("a viewer logs in at a lead by token, and sees no button that changes anything", async () => {
  await logInAs("viewer", "guest", `${SHOP}/web`, () => audit("login"));
  await sees("web#0", card("Instances"));
  assert.equal(await page.getByRole("main").getByRole("button").count(), 0);
  await follow("History");
  await sees("nginx", card("Versions"));
  assert.equal(await page.getByRole("main").getByRole("button").count(), 0);
  assert.equal(await page.getByRole("link", { name: "Deploy" }).count(), 0);
});

await claim("another origin gets nothing from either server", async () => {
  const server = createServer((_, response) => response.end("another site")).listen(0, "127.0.0.1");
  await once(server, "listening");
  const before = weft("get", "applications", "-o", "json").match(/"generation": *\d+/g);
  assert.ok(before);
  for (const victim of [admin, page]) {
    const stranger = await victim.context().newPage();
    await stranger.goto(`http://127.0.0.1:${(server.address() as AddressInfo).port}/`);
    const outcomes = await stranger.evaluate(async (origin) => {
      const all = await Promise.allSettled([
        fetch(`${origin}/v1/services`, { credentials: "include" }),
        fetch(`${origin}/v1/services`, { credentials: "include", headers: { "X-Weft-Console": "1" } }),
        fetch(`${origin}/v1/services/default/shop/web/restart`, {
          method: "POST",
          credentials: "include",
          mode: "no-cors",
        }),
      ]);
      return all.slice(0, 2).map((it) => it.status);
    }, new URL(victim.url()).origin);
    assert.deepEqual(outcomes, ["rejected", "rejected"]);
    await stranger.close();
  }
  assert.deepEqual(weft("get", "applications", "-o", "json").match(/"generation": *\d+/g), before);
  const [rebound] = await once(get(link, { headers: { Host: `rebound.test:${link.port}` } }), "response");
  assert.equal(rebound.statusCode, 403);
});

await claim(
  "the lead refuses a viewer's change, and a revoked token ends the session",
  async () => {
    const status = await page.evaluate(
      async () =>
        (await fetch("/v1/applications/default/shop", { method: "DELETE", headers: { "X-Weft-Console": "1" } })).status,
    );
    assert.equal(status, 403);
    weft("token", "revoke", "guest");
    await sees("Log in to Weft");
    await page.getByRole("alert").waitFor();
    await page.close();
    switchTo(admin);
  },
  /status of 40[13]/,
);

const first = leader();
await claim(
  "it follows a new leader, and changes go on",
  async () => {
    weft("lab", "kill", "--lab", lab, `lead-${first}`);
    await sees("unreachable", card("Leads"));
    await sees("leader", card("Leads"));
    await sees(`lead ${first} at`, card("Needs attention"));
    await page.goto(`${SHOP}/visitor`);
    await button("Scale visitor").click();
    await page.getByLabel("Replicas").fill("2");
    await confirm("Scale");
    await sees("visitor#1", card("Instances"));
  },
  // A consistent read during the election gets a 503, and the console then asks for the lead's own copy.
  /status of 503 .*consistent=true/,
);

await claim(
  "without leads it keeps the data and shows its age, and then recovers",
  async () => {
    const leads = ["lead-a", "lead-b", "lead-c"];
    weft("lab", "kill", "--lab", lab, ...leads.filter((it) => it !== `lead-${first}`));
    await sees("Connection lost");
    await sees(/Stale · [1-9]\d* s old/);
    await sees("visitor#1", card("Instances"));
    weft("lab", "start", "--lab", lab, ...leads);
    await sees("Live ·");
  },
  /status of 503/,
);

await claim(
  "a deletion asks first, and events outlive it and the restart of all leads",
  async () => {
    const moves = () => weft("events", "default/shop/web").match(/moved: from cloud to edge: a user moved it$/gm);
    // The leads were killed, perhaps before their next write. The new leader then finds the move again, and the others copy it.
    for (const end = Date.now() + 60_000; !moves(); await setTimeout(500)) assert.ok(Date.now() < end, "no move");
    await page.goto(SHOP);
    await button("Delete default/shop").click();
    await sees("This stops 3 instances", page.getByRole("dialog"));
    assert.match(weft("get", "applications"), /shop/);
    await confirm("Delete");
    await sees("Nothing is deployed yet");
    assert.equal(moves()?.length, 1);
  },
  /status of (503|404 .*default\/shop)/,
);

await browser.close();
process.exit(0);
