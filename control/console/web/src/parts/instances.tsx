// A service's instances, with their use beside their requests.

import { type Api, api, idempotent } from "../api/client";
import { linkTo } from "../location";
import { useRights } from "../session";
import { callRate, cpus, percent, roundTrip, short, size, span, words } from "../text";
import { Action } from "./action";
import { Badge, Card, Empty, Table, type Tone } from "./basics";
import { isRunning, Migrations } from "./migrations";
import { ClusterPicker } from "./pickers";

export function Instances({ status, service }: { status: Api["ApplicationStatus"]; service: Api["Service"] }) {
  const changes = useRights(service.name).changes && !status.fleet;
  const canMove = (it: Api["Binding"]) =>
    it.state === "active" &&
    it.phase !== "completed" &&
    !status.migrations.some((move) => move.slot === it.slot && isRunning(move));
  return (
    <Card title="Instances">
      {status.instances.length === 0 ? (
        <Empty>Weft runs no instance of this service.</Empty>
      ) : (
        <Table
          columns={[
            "Instance",
            "State",
            "Node",
            "CPU",
            "Memory",
            "Calls",
            "Restarts",
            "Age",
            ...(changes ? ["Action"] : []),
          ]}
        >
          {status.instances.map((it) => (
            <tr key={`${it.slot} ${it.epoch}`}>
              <td>
                <a href={linkTo({ kind: "service", name: it.slot })}>{short(it.slot)}</a>
                <p class="muted">{it.addr4 ?? it.addr6}</p>
              </td>
              <td>
                <Badge tone={stateOf(it)[0]}>{stateOf(it)[1]}</Badge> <span class="muted">{it.reason}</span>
              </td>
              <td class="nowrap">
                <a href={linkTo({ kind: "node", name: `${it.cluster}/${it.node}` })}>
                  {it.node ? `${it.cluster}/${it.node}` : it.cluster}
                </a>
              </td>
              <Figures load={status.loads[0]} instance={it} />
              <td class="nowrap">{span(status.now_ms - it.since_ms)}</td>
              {changes && (
                <td>
                  {canMove(it) && (
                    <Action
                      verb="Move"
                      subject={short(it.slot)}
                      run={(form) =>
                        api.POST("/v1/migrations", {
                          headers: idempotent(),
                          body: { slot: it.slot, to: String(form.get("to")).trim() },
                        })
                      }
                    >
                      <ClusterPicker name="to" except={it.cluster} />
                      <p class="muted">
                        It runs in {it.cluster} now. Its VIPs stay the same, and its volumes move with it.
                      </p>
                    </Action>
                  )}
                </td>
              )}
            </tr>
          ))}
        </Table>
      )}
      <Migrations status={status} />
    </Card>
  );
}

function Figures({ load, instance }: { load?: Api["ServiceLoad"]; instance: Api["Binding"] }) {
  const usage = load?.usage?.find((it) => it.epoch === instance.epoch);
  const { responses, ejections, spills } = load?.instances?.find((it) => it.epoch === instance.epoch) ?? {};
  const resource = (show: (amount: number) => string, used?: number | null, requested?: number) => (
    <td class="nowrap">
      {used != null ? show(used) : "–"}
      <p class="muted">{requested ? `${show(requested)} requested` : "no request"}</p>
    </td>
  );
  return (
    <>
      {resource(cpus, usage?.cpu_milli, load?.cpu_requested_milli)}
      {resource(size, usage?.memory_bytes, load?.memory_requested_bytes)}
      <td>
        {responses ? callRate(responses.milli_calls_s, responses) : "–"}
        {responses?.median_us != null && ` · ${roundTrip(responses.median_us)}`}
        {responses?.is_untimed && <p class="muted">time not measured</p>}
        {responses && responses.milli_failures_s > 0 && (
          <p>{percent(responses.milli_failures_s, responses.milli_calls_s) || "<1"}% fail</p>
        )}
        {spills?.[0] && (
          <p>
            <Badge tone="warn">calls spill</Badge> <span class="muted">{spills[0].reason.text}</span>
          </p>
        )}
        {ejections?.[0] && (
          <p>
            <Badge tone="bad">ejected</Badge> <span class="muted">{ejections[0].reason.text}</span>
          </p>
        )}
      </td>
      <td>
        {usage?.restarts ?? "–"}
        {usage?.last_exit !== instance.reason && <p class="muted">{usage?.last_exit}</p>}
      </td>
    </>
  );
}

/** An instance's state in a word. */
function stateOf({ state, phase, is_pulling, exit_code }: Api["Binding"]): [Tone, string] {
  if (phase === "completed") return exit_code === 0 ? ["good", phase] : ["bad", "failed"];
  if (phase === "offline") return ["warn", phase];
  if (state === "draining" || state === "stopping") return ["plain", state];
  if (phase === "starting" || (phase === "ready" && state === "probing"))
    return ["busy", is_pulling ? "pulling" : "starting"];
  return [phase === "ready" ? "good" : "bad", words(phase)];
}
