// Headless Chromium and `weft ui`, for the test and the benchmark.

import { spawn } from "node:child_process";
import { existsSync } from "node:fs";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

const SYSTEM_CHROMIUM = "/usr/bin/chromium";

export function launch() {
  return chromium.launch({
    executablePath: existsSync(SYSTEM_CHROMIUM) ? SYSTEM_CHROMIUM : undefined,
    args: ["--no-proxy-server", "--disable-gpu", "--disable-quic"],
  });
}

/** Runs `weft ui` until this process ends, and returns its login link. */
export function serve(weft: string): Promise<URL> {
  const child = spawn(weft, ["ui", "--no-open"], { stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => child.kill());
  return new Promise((resolve, reject) => {
    createInterface(child.stdout).once("line", (line) => resolve(new URL(line)));
    child.on("exit", (code) => reject(new Error(`weft ui exited with ${code}`)));
  });
}
