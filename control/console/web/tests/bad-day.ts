// Faults are planted in a real lab, and the console must lead to each. `cargo xtask software --only bad-day` runs it.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { mkdirSync, readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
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
  leader,
  logInAs,
  MARKUP,
  page,
  registry,
  sees,
  weft,
} from "./harness";

const NIGHT = "/ui/applications/default/night";
const GOAL = readFileSync("tests/bad-day.yaml", "utf8").replaceAll("REGISTRY", registry);
const BACKUPS = `/var/lib/weft-lab/${lab}/backups`;
const SHOWN_WITHIN_MS = 15_000;

const apply = (input: string, ...options: string[]) =>
  execFileSync("weft", ["apply", "-f", "-", ...options], { input });
const shell = (slot: string, script: string) => weft("exec", `default/night/${slot}`, "--", "sh", "-c", script);
const events = (...options: string[]): Api["MeshEvent"][] => JSON.parse(weft("events", "-o", "json", ...options)).items;
const dialog = () => page.getByRole("dialog");

async function diagnosed(text: RegExp) {
  for (const end = Date.now() + 120_000; ; await setTimeout(500)) {
    const { stdout } = spawnSync("weft", ["diagnose"], { encoding: "utf8" });
    if (text.test(stdout)) return;
    assert.ok(Date.now() < end, `${text} is not in: ${stdout}`);
  }
}

async function volumeBecomes(isWanted: (volume: Api["Volume"]) => boolean) {
  for (const end = Date.now() + 120_000; ; await setTimeout(500)) {
    const listed = weft("get", "volumes", "-o", "json");
    if (JSON.parse(listed).items.some(isWanted)) return;
    assert.ok(Date.now() < end, listed);
  }
}

/** Plants a fault while the first page is open, and follows its finding. */
async function paged(text: RegExp, plant: () => unknown) {
  await follow("Mesh");
  const planted = Date.now();
  plant();
  await diagnosed(text);
  const [known, finding] = [Date.now(), card("Needs attention").getByRole("link", { name: text }).first()];
  await finding.waitFor({ timeout: SHOWN_WITHIN_MS });
  console.log(
    `shown ${Date.now() - planted} ms after the fault, and ${Date.now() - known} ms after weft diagnose had it`,
  );
  await finding.click();
}

apply(GOAL, "--wait", "--no-trial");
await sees("Needs attention");

await claim("the stored goal is edited, but not over somebody else's change", async () => {
  await page.goto(NIGHT);
  await follow("Goal");
  const edit = async () => {
    await page.waitForFunction(() => document.querySelector("textarea")?.value.includes("64Mi"));
    const editor = page.getByLabel("File", { exact: true });
    await editor.fill((await editor.inputValue()).replace("64Mi", "80Mi"));
    await button("Plan").click();
    await card("Plan for default/night").waitFor();
  };
  await edit();
  weft("scale", "default/night/api", "2");
  await button("Apply").click();
  await sees("has changed since you opened it");
  await button("Load again the stored goal").click();
  await confirm("Load again");
  await edit();
  await button("Apply").click();
  await card("Placement").waitFor();
  assert.match(stored(), /replicas: 2/);
  assert.match(stored(), /80Mi/);
});

function stored() {
  return weft("get", "application", "night", "-o", "goal");
}

await claim("a volume moves with its data, and its old copy is deleted after a warning", async () => {
  await follow("Volumes");
  const home = /files#0 .*?(cloud|edge)/.exec(weft("get", "bindings"))?.[1];
  await button("Move default/night/files#0").click();
  await page.getByLabel("To cluster").fill(home === "cloud" ? "edge" : "cloud");
  await confirm("Move");
  apply(stored(), "--wait", "--no-trial");
  await button(`Delete data of default/night/files#0 in ${home}`).click();
  await sees(/lost for good.*no backup/, dialog());
  await audit("volume-deletion");
  await confirm("Delete");
  assert.equal(shell("files#0", "cat /data/file"), "kept\nkept\n");
});

await claim("a service shows its use beside its requests, and its last hour with the update", async () => {
  await page.goto(`${NIGHT}/api`);
  await card("Instances")
    .getByRole("cell", { name: /^[\d.]+ MiB 80 MiB requested$/ })
    .first()
    .waitFor();
  await card("Last hour")
    .getByRole("img", { name: /^Response time.*updated at/ })
    .waitFor();
});

await claim("a crash loop leads to its exit code and its logs", async () => {
  await paged(/store#0 keeps crashing/, () => shell("store#0", `echo '${MARKUP}' >/data/damaged`));
  await sees(/keeps crashing.*exited with 1/);
  await sees(MARKUP, page.getByRole("log"));
  await audit("crash");
  assert.equal(spawnSync("weft", ["diagnose"]).status, 1);
});

await claim("a hung replica leads to its ejection", async () => {
  await paged(/api is degraded: replica 1 is ejected/, () => shell("api#1", "kill -STOP $(cat /tmp/pid)"));
  await card("Logs of instance #1").waitFor();
  await follow("Overview");
  await card("Instances")
    .getByRole("row", { name: /api#1.*ejected/ })
    .waitFor();
  await audit("hung");
});

await claim("a full disk leads to its node", async () => {
  const state = `/var/lib/weft-lab/${lab}/worker/fog-2/state`;
  const worker = execFileSync("pgrep", ["-nf", `weft worker .* ${state}`], { encoding: "utf8" }).trim();
  const fill = `mount -t tmpfs -o size=1m tmpfs "$0" && fallocate -l 1m "$0/filler"`;
  await paged(/fog-2 is short of disk/, () =>
    execFileSync("nsenter", ["-m", "-t", worker, "sh", "-c", fill, `${state}/instances`]),
  );
  await page.getByRole("row", { name: /fog-2.*short of disk.* 0 B none/ }).waitFor();
});

await claim("an overdue backup leads to its volume, and a pending service to the reason", async () => {
  const more = `$1- { name: model, image: none, requests: { gpu: 1 } }\n$&\n$1  backup: { every: 1h, repository: ${BACKUPS}, secret: absent }`;
  await paged(/backup of default.night.files#0 is overdue/, () => apply(stored().replace(/( *)- name: files/, more)));
  await page.getByRole("row", { name: /files#0.*secret absent is not set/ }).waitFor();
  await audit("volumes");
  await paged(/model is pending.*cloud, edge, fog: gpu/, () => {});
  await sees(/gpu: needs 1/, card("Why there?"));
});

await claim("a lossy link leads to its nodes, and faults stand before warnings", async () => {
  const rule =
    "add table ip loss; add chain ip loss in { type filter hook input priority 0; }; add rule ip loss in ip protocol udp numgen random mod 100 < 25 drop";
  await paged(/cloud <-> edge loses packets/, () => weft("lab", "exec", "--lab", lab, "edge-1", "--", "nft", rule));
  await page.getByRole("row", { name: /cloud-1/ }).waitFor();
  await sees(/% of round trips fail .*edge-1/);
  await follow("Mesh");
  await sees("loses packets");
  assert.match(
    (await card("Needs attention").locator(".badge:visible").allInnerTexts()).join(),
    /^(fault,)+(warning,?)+$/,
  );
  await audit("bad-day");
  weft("lab", "exec", "--lab", lab, "edge-1", "--", "nft", "delete table ip loss");
});

await claim("a volume is backed up, and restored after a warning", async () => {
  mkdirSync(BACKUPS);
  execFileSync("weft", ["secret", "set", "default/absent"], { input: "RESTIC_PASSWORD=lab" });
  const saved = shell("files#0", "cat /data/file");
  await follow("Volumes");
  await button("Back up default/night/files#0").click();
  await confirm("Back up");
  await volumeBecomes((it) => it.backup_ms != null && !it.awaits_backup);
  shell("files#0", "echo lost >/data/file");
  await button("Restore default/night/files#0").click();
  await sees(/its latest backup, of .* lacks everything/, dialog());
  await page.getByLabel("To cluster").fill("edge");
  await confirm("Restore");
  await volumeBecomes((it) => it.migration?.state === "done");
  assert.equal(shell("files#0", "cat /data/file"), `${saved}kept\n`);
});

await claim("a drain names the data that stays, and a worker's node shows its memory use", async () => {
  const node = `cloud/${/store#0 .*?(cloud-\d)/.exec(weft("get", "bindings"))?.[1]}`;
  await follow("Nodes");
  await page.getByRole("row", { name: /^edge\/edge-1.* MiB used/ }).waitFor();
  await button(`Drain ${node}`).click();
  await sees("store#0: it stays with its volume", dialog());
  await confirm("Drain");
  await button(`Undrain ${node}`).waitFor();
  await audit("nodes");
});

await claim("a viewer sees all that, and no button that changes it", async () => {
  await logInAs("viewer", "watchman", "/ui/events");
  await sees(/store#0: .*exited with 1.* times/);
  await audit("events");
  for (const [path, text] of [
    ["/ui/nodes", "drained"],
    ["/ui/volumes", "in use"],
    [NIGHT, "keeps crashing"],
  ] as const) {
    await page.goto(path);
    await page.getByRole("table").first().waitFor();
    await sees(text);
    assert.equal(
      await page.getByRole("button", { name: /^(undrain|drain|delete|move|back up|restore)\b/i }).count(),
      0,
    );
  }
  assert.equal(await page.getByRole("link", { name: "Goal" }).count(), 0);
  await page.close();
});

await claim("the next leader has the events, and adds to them", async () => {
  assert.doesNotMatch(weft("events"), /weft-move.*created/);
  const killed = Date.now();
  weft("lab", "kill", "--lab", lab, `lead-${leader()}`, "fog-1");
  await diagnosed(/not ready: fog-1/);
  const reasons = () => events().map((it) => it.reason);
  const isLost = (it: Api["MeshEvent"]) =>
    it.object.name === "fog/fog-1" && it.reason === "lost" && it.last_ms >= killed;
  for (const end = Date.now() + 90_000; !events("--warnings").some(isLost); await setTimeout(500))
    assert.ok(Date.now() < end, weft("events"));
  for (const it of ["restarted", "scaled", "updated", "moved", "ejected", "pressure", "backup_failed", "drained"])
    assert.ok(reasons().includes(it), it);
  assert.deepEqual(
    events()
      .filter((it) => it.reason === "pressure")
      .map((it) => it.count),
    [1],
  );
  assert.match(weft("events"), /files#0 +restored: on edge/);
  assert.doesNotMatch(weft("events"), /files#0 +moved: within/);
  console.log(weft("events"));
});

await browser.close();
process.exit(0);
