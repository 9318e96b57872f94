// A plan: the totals before and after, and the instances that would change.

import type { Api } from "../api/client";
import { counted, figure, percent, short, some } from "../text";
import { Badge, Card, Empty, Notice, Stat, Table, type Tone, Warnings } from "./basics";

const TOTALS = [
  ["cost_ueur_h", "Cost", 1e6, "EUR/h"],
  ["carbon_mg_h", "Carbon", 1e3, "gCO2e/h"],
  ["power_mw", "Power", 1e3, "W"],
  ["rtt_us", "Round trip", 1e3, "ms"],
] as const;
const TONES: Record<Api["InstanceAction"], Tone> = {
  start: "good",
  move: "busy",
  replace: "busy",
  stop: "warn",
  pending: "bad",
};

export function Plan({ plan }: { plan: Api["Plan"] }) {
  const changed = plan.applications.filter(
    (it) => it.instances.length + it.diff.length + (it.warnings?.length ?? 0) > 0 || it.fleet?.waves.length,
  );
  return (
    <>
      {plan.applications.length > 0 && (
        <>
          <p class="muted">Totals of the applications concerned</p>
          <div class="stats">
            {TOTALS.map(([field, label, scale, unit]) => {
              const [before, after] = [plan.before[field], plan.after[field]];
              return (
                <Stat key={field} label={label} value={after != null ? figure(after / scale) : "–"} unit={unit}>
                  {before && after != null ? (
                    <Change before={before / scale} after={after / scale} isFair={plan.pending === 0} />
                  ) : undefined}
                </Stat>
              );
            })}
          </div>
        </>
      )}
      {plan.pending > 0 && (
        <Notice tone="bad">{counted(plan.pending, "instance")} would not run. The totals leave them out.</Notice>
      )}
      {Boolean(plan.failed_updates) && (
        <Notice tone="bad">{counted(plan.failed_updates ?? 0, "update")} would fail.</Notice>
      )}
      <Warnings of={plan.warnings} />
      {changed.length === 0 && (
        <div class="card">
          <Empty>
            {plan.is_complete ? "Every instance would stay where it is." : "No change was found in the time allowed."}
          </Empty>
        </div>
      )}
      {changed.map((it) => (
        <Changes key={it.name} application={it} />
      ))}
    </>
  );
}

/** A fall is no saving if instances stop running, and then `isFair` is false. */
function Change({ before, after, isFair }: { before: number; after: number; isFair: boolean }) {
  const by = percent(after - before, before);
  if (by === 0) return <>as now</>;
  return (
    <>
      <Badge tone={!isFair ? "plain" : by < 0 ? "good" : "warn"}>
        {by < 0 ? "−" : "+"}
        {figure(Math.abs(by))}%
      </Badge>{" "}
      from {figure(before)}
    </>
  );
}

function Changes({ application }: { application: Api["PlannedApplication"] }) {
  const { name, result, instances, diff, unchanged, warnings, fleet } = application;
  return (
    <Card
      title={`Plan for ${name}`}
      aside={
        <span class="muted">
          {fleet
            ? `revision ${fleet.revision} for ${counted(fleet.sites, "site")}`
            : result === "created"
              ? "new application"
              : `${counted(unchanged, "instance")} unchanged`}
        </span>
      }
    >
      <Warnings of={warnings} />
      {fleet?.waves.length ? <p>Sites in each wave: {fleet.waves.join(", ")}</p> : null}
      {fleet?.needs_confirmation ? (
        <Notice tone="warn">
          These sites no longer match: {some(fleet.leaving)}. Their members run on until you prune the fleet.
        </Notice>
      ) : fleet?.leaving.length ? (
        <p>Stopping in {some(fleet.leaving)}; the volumes stay.</p>
      ) : null}
      {instances.length > 0 && (
        <Table columns={["Instance", "Would", "Cluster", "Why"]}>
          {instances.map((it) => (
            <tr key={it.slot}>
              <td>{short(it.slot)}</td>
              <td>
                <Badge tone={TONES[it.action]}>{it.action === "pending" ? "not run" : it.action}</Badge>
              </td>
              <td class="nowrap">{[...new Set([it.from, it.to])].filter(Boolean).join(" → ")}</td>
              <td class="muted">
                {it.reason}
                {grouped(it.refusals ?? {})
                  .slice(0, 6)
                  .map(([reason, clusters]) => (
                    <p key={reason}>
                      {some(clusters)}: {reason}
                    </p>
                  ))}
              </td>
            </tr>
          ))}
        </Table>
      )}
      {diff.length > 0 && (
        <details open={result !== "created"}>
          <summary>{counted(diff.length, "field")} of the goal</summary>
          <Table columns={["Field", "Now", "Then"]}>
            {diff.map((it) => (
              <tr key={it.path}>
                <td>
                  <code>{it.path}</code>
                </td>
                <td>{it.before ?? "–"}</td>
                <td>{it.after ?? "–"}</td>
              </tr>
            ))}
          </Table>
        </details>
      )}
    </Card>
  );
}

/** Each reason with the clusters that give it, the most common first. */
function grouped(refusals: Record<string, string[]>) {
  const clusters = new Map<string, string[]>();
  for (const [cluster, reasons] of Object.entries(refusals))
    for (const reason of reasons) clusters.set(reason, [...(clusters.get(reason) ?? []), cluster]);
  return [...clusters].sort((a, b) => b[1].length - a[1].length);
}
