// The rate, failures and response time of links, and whether they are failing or slow.

import type { Api } from "../api/client";
import { callRate, figure, roundTrip, short } from "../text";
import { Badge, Table } from "./basics";

/** Best first. */
const HEALTHS = ["idle", "calling", "slow", "failing"] as const;

export type LinkFigures = ReturnType<typeof figuresOf>;

function figuresOf({ from, to, measured, responses }: Api["Link"], status: Api["ApplicationStatus"]) {
  const rate = responses?.milli_calls_s || measured?.milli_calls_s;
  const failed = responses?.milli_calls_s ? (100 * responses.milli_failures_s) / responses.milli_calls_s : undefined;
  // Refusals are counted for the callee alone, but this reason holds for all its callers.
  const isRefused = status.refusals.some((it) => it.service === to && it.reason.code === "no_backend");
  const { median_us, p99_us } = responses ?? {};
  let health: (typeof HEALTHS)[number] = rate ? "calling" : "idle";
  if (responses?.is_slow) health = "slow";
  if (isRefused || responses?.is_failing) health = "failing";
  const noFailures = responses?.is_opaque ? "error responses not measured" : "none";
  const noTime = responses?.is_untimed ? "not measured" : undefined;
  return {
    key: `${from},${to}`,
    from,
    to,
    health,
    rate: rate == null ? undefined : callRate(rate, responses),
    failures: isRefused ? "refused" : failed ? `${figure(failed)}% fail` : failed === 0 ? noFailures : undefined,
    median: median_us == null ? noTime : roundTrip(median_us),
    isUntimed: responses?.is_untimed,
    p99: p99_us == null ? noTime : roundTrip(p99_us),
  };
}

/** The page's links, worst first. */
export const linksOf = (status: Api["ApplicationStatus"]) =>
  status.links.map((it) => figuresOf(it, status)).sort((a, b) => HEALTHS.indexOf(b.health) - HEALTHS.indexOf(a.health));

export const isTroubled = ({ health }: LinkFigures) => health === "slow" || health === "failing";

export function LinkTable({ title, links, application }: { title: string; links: LinkFigures[]; application: string }) {
  const name = (service: string) => (service.startsWith(`${application}/`) ? short(service) : service);
  if (links.length === 0) return null;
  return (
    <Table columns={[title, "Calls", "Failures", "Response", "99th percentile"]}>
      {links.map((it) => (
        <tr key={it.key}>
          <td>
            {name(it.from)} → {name(it.to)}{" "}
            {isTroubled(it) && <Badge tone={it.health === "slow" ? "warn" : "bad"}>{it.health}</Badge>}
          </td>
          {(["rate", "failures", "median", "p99"] as const).map((column) => (
            <td key={column} class="nowrap">
              {it[column] ?? "–"}
            </td>
          ))}
        </tr>
      ))}
    </Table>
  );
}
