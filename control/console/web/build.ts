// Generates the API's types and builds ../dist, which the weft binary embeds. With --check it only compares.

import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { gunzipSync, gzipSync } from "node:zlib";
import { build } from "esbuild";
import openapi, { astToString } from "openapi-typescript";

/** A test of the leads keeps this golden file equal to GET /openapi.json. */
const OPENAPI = "../../../docs/openapi.json";
const MAX_BYTES = 500_000;

const types = await openapi(JSON.parse(readFileSync(OPENAPI, "utf8")), { defaultNonNullable: false });
writeFileSync("src/api/schema.d.ts", astToString(types));

/** The bundled libraries' licences, which must travel with their code. */
function licences(): string {
  const { dependencies } = JSON.parse(readFileSync("package.json", "utf8"));
  const texts = Object.keys(dependencies).map((name) => {
    const file = readdirSync(`node_modules/${name}`).find((it) => /^licen[cs]e/i.test(it));
    return `${name}\n${readFileSync(`node_modules/${name}/${file}`, "utf8")}`;
  });
  return `/*!\n${texts.join("\n")}*/`;
}

const { outputFiles } = await build({
  entryPoints: { console: "src/main.tsx" },
  bundle: true,
  minify: true,
  format: "esm",
  target: "es2022",
  outdir: "../dist",
  write: false,
  footer: { js: licences() },
});
const assets = new Map(outputFiles.map((it) => [basename(it.path), it.text]));
for (const name of ["index.html", "icon.svg"]) assets.set(name, readFileSync(`src/${name}`, "utf8"));

let bytes = 0;
for (const [name, text] of assets) {
  const path = `../dist/${name}.gz`;
  // Versions of zlib compress differently, so only the contents count.
  if (gunzipSync(readFileSync(path)).toString() !== text) {
    if (process.argv.includes("--check")) throw new Error(`${name} is out of date: run cargo xtask console build`);
    writeFileSync(path, gzipSync(text, { level: 9 }));
  }
  bytes += readFileSync(path).length;
}
if (bytes > MAX_BYTES) throw new Error(`the assets have ${bytes} bytes, and the limit is ${MAX_BYTES}`);
console.log(`the console's assets have ${Math.round(bytes / 1000)} kB compressed`);
