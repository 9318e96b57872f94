// Migrations step by step, and the moves that have ended.

import { type Api, api, body, parts } from "../api/client";
import { SLOW_MS, usePoll } from "../api/poll";
import { counted, figure, short, span } from "../text";
import { Card, Empty, Loaded, Notice, Table, Warnings } from "./basics";

const STEPS = [
  ["starting", "Start the new instance"],
  ["repointing", "Switch the VIPs"],
  ["draining", "Drain connections"],
  ["stopping", "Stop the old one"],
  ["done", "Done"],
];
/** A migration stays in view this long after its end. */
const LINGER_MS = 20_000;
const MAX_SHOWN = 5;

export const isRunning = (it: Api["Migration"]) => it.state !== "done" && it.state !== "rolled_back";

export function Migrations({ status }: { status: Api["ApplicationStatus"] }) {
  const ended = status.migrations.filter((it) => !isRunning(it) && status.now_ms - it.state_since_ms < LINGER_MS);
  const all = [...status.migrations.filter(isRunning), ...ended];
  return (
    <>
      {all.slice(0, MAX_SHOWN).map((it) => {
        const way = it.from === it.to ? `is replaced in ${it.to}` : `${it.from} → ${it.to}`;
        if (it.state === "rolled_back")
          return (
            <Notice key={it.slot} tone="warn">
              The migration of {short(it.slot)} to {it.to} was rolled back: {it.failure}
            </Notice>
          );
        if (it.state === "copying" || it.progress)
          return (
            <p key={it.slot} class="migration">
              <b>{short(it.slot)}</b> {it.from} → {it.to}, with its data <span class="muted">{it.progress}</span>
            </p>
          );
        const current = STEPS.findIndex(([state]) => state === it.state);
        return (
          <div key={it.slot} class="migration">
            <p>
              <b>{short(it.slot)}</b> {way}{" "}
              <span class="muted">{span((isRunning(it) ? status.now_ms : it.state_since_ms) - it.since_ms)}</span>
            </p>
            <ol aria-label={`Migration of ${short(it.slot)}`}>
              {STEPS.map(([state, text], index) => (
                <li
                  key={state}
                  class={index < current || !isRunning(it) ? "past" : ""}
                  aria-current={index === current ? "step" : undefined}
                >
                  {text}
                </li>
              ))}
            </ol>
          </div>
        );
      })}
      {all.length > MAX_SHOWN && <p class="muted">And {counted(all.length - MAX_SHOWN, "more migration")}.</p>}
    </>
  );
}

function effect({ before, after }: Api["Gain"]): string {
  const changes: [number, string][] = [
    [(after.cost_ueur_h - before.cost_ueur_h) / 1e6, "EUR/h"],
    [(after.carbon_mg_h - before.carbon_mg_h) / 1e3, "gCO2e/h"],
    [before.rtt_us != null && after.rtt_us != null ? (after.rtt_us - before.rtt_us) / 1e3 : 0, "ms"],
  ];
  return changes
    .filter(([by]) => by !== 0)
    .map(([by, unit]) => `${by > 0 ? "+" : "−"}${figure(Math.abs(by))} ${unit}`)
    .join(", ");
}

/** `name` is an application or a service. */
export function Moves({ name }: { name: string }) {
  const path = parts(name);
  const moves = usePoll(
    (signal, consistent) =>
      body(api.GET("/v1/moves/{namespace}/{application}", { signal, params: { path, query: { consistent } } })),
    [name],
    SLOW_MS,
  );
  const own = (moves.data?.items ?? []).filter((it) => !path.service || it.slot.startsWith(`${name}#`)).reverse();
  return (
    <Card title="Past moves">
      <Warnings of={moves.data?.warnings} />
      <Loaded from={moves}>
        {() =>
          own.length === 0 ? (
            <Empty>Nothing has moved.</Empty>
          ) : (
            <Table columns={["When", "Instance", "Move", "Cause", "Effect"]}>
              {own.map((it) => (
                <tr key={`${it.at_ms} ${it.slot}`}>
                  <td>{span(it.age_ms)} ago</td>
                  <td>{short(it.slot)}</td>
                  <td>
                    {it.from} → {it.to ?? "pending"}
                  </td>
                  <td>{it.cause.text}</td>
                  <td>{it.failure ? `failed: ${it.failure}` : (it.gain && effect(it.gain)) || "–"}</td>
                </tr>
              ))}
            </Table>
          )
        }
      </Loaded>
    </Card>
  );
}
