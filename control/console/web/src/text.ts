// Quantities and names as people read them. The API counts in whole small units.

const THREE_DIGITS = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });

export const figure = (value: number) => (Math.abs(value) < 1_000 ? THREE_DIGITS : WHOLE).format(value);
export const counted = (count: number, noun: string) => `${figure(count)} ${noun}${count === 1 ? "" : "s"}`;
export const roundTrip = (us: number) => `${figure(us / 1e3)} ms`;
export const calls = (milli: number) => `${figure(milli / 1e3)}/s`;
/** A rate of calls, which are only round trips where requests are not measured. */
export const callRate = (milli: number, responses?: { is_untimed?: boolean } | null) =>
  responses?.is_untimed ? `${figure(milli / 1e3)} round trips/s` : calls(milli);
export const percent = (part: number, whole: number) => (whole > 0 ? Math.round((100 * part) / whole) : 0);
export const sentence = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);
export const words = (code: string) => code.replaceAll("_", " ");
export const moment = (ms: number) =>
  new Date(ms).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });

export function bandwidth(bytesPerSecond: number): string {
  const bits = bytesPerSecond * 8;
  const power = [1e3, 1e6, 1e9].filter((it) => bits >= it).length;
  return `${figure(bits / 1e3 ** power)} ${["", "k", "M", "G"][power]}bit/s`;
}

export const cpus = (milli: number) => `${figure(milli / 1e3)} vCPU`;

export function size(bytes: number): string {
  const power = [1, 2, 3, 4].filter((it) => bytes >= 1024 ** it).length;
  return `${figure(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** The first few names, and the number of the others. */
export const some = (names: string[], total = names.length) =>
  [names.slice(0, 6).join(", "), total > Math.min(6, names.length) && `${total - Math.min(6, names.length)} more`]
    .filter(Boolean)
    .join(" and ");

export function span(ms: number): string {
  const seconds = Math.max(0, Math.floor(ms / 1e3));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7_200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3_600)} h` : `${Math.floor(seconds / 86_400)} d`;
}

/** The last part of a full name. */
export const short = (name: string) => name.slice(name.lastIndexOf("/") + 1);
export const serviceOf = (slot: string) => slot.replace(/#.*/, "");

/** Decodes a file as editors save it: UTF-8, or UTF-16 with a byte order mark. Throws for other bytes. */
export function decode(bytes: Uint8Array): string {
  const mark = (bytes[0] ?? 0) * 256 + (bytes[1] ?? 0);
  const encoding = mark === 0xfffe ? "utf-16le" : mark === 0xfeff ? "utf-16be" : "utf-8";
  return new TextDecoder(encoding, { fatal: true }).decode(bytes);
}
