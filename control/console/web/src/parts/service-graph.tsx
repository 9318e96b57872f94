// An application's services and calls, drawn over the clusters that they run in.

import { useMemo } from "preact/hooks";
import type { Api } from "../api/client";
import { rank, stack } from "../layout";
import { pageOf } from "../location";
import { calls, counted, figure, serviceOf, short, words } from "../text";
import { Scroller, type Tone, useWidth } from "./basics";
import { curve } from "./mesh-map";
import { isRunning } from "./migrations";

const [LABEL, WIDTH, HEIGHT, ROW, PADDING, LANE_GAP, MIN_STEP] = [170, 164, 50, 64, 16, 8, 240];
const MAX_LANES = 12;
const MAX_WIRES = 200;
const TIERS = ["cloud", "fog", "edge"];

type Status = Api["ApplicationStatus"];

function arrange(status: Status, positions: ReturnType<typeof rank>, available: number) {
  const columns = 1 + Math.max(0, ...[...positions.values()].map((it) => it.column));
  const step = Math.max(MIN_STEP, Math.min(420, (available - LABEL - WIDTH - 2 * PADDING) / Math.max(1, columns - 1)));
  const instancesOf = (service: string, cluster?: string) =>
    status.instances.filter((it) => it.cluster === cluster && serviceOf(it.slot) === service);
  const runsIn = (service: Api["Service"], cluster: string) =>
    service.clusters.includes(cluster) || instancesOf(service.name, cluster).length > 0;
  const clusters = status.clusters
    .filter(({ name }) => status.services.some((it) => runsIn(it, name)))
    .sort((a, b) => TIERS.indexOf(a.tier) - TIERS.indexOf(b.tier))
    .slice(0, MAX_LANES);
  const groups = clusters.map((cluster) => ({
    cluster,
    services: status.services.filter((it) => runsIn(it, cluster.name)),
  }));
  const rest = status.services.filter((it) => !groups.some(({ services }) => services.includes(it)));
  let height = 0;
  const lanes = [...groups, ...(rest.length > 0 ? [{ cluster: undefined, services: rest }] : [])].map(
    ({ cluster, services }) => {
      const { rows, cells } = stack(
        services.map((it) => it.name),
        positions,
      );
      const top = height;
      height += rows * ROW + 2 * PADDING + LANE_GAP;
      const nodes = cells.map(({ service, column, row }) => ({
        service,
        cluster: cluster?.name,
        instances: instancesOf(service, cluster?.name),
        x: LABEL + column * step,
        y: top + PADDING + (row + 0.5) * ROW,
      }));
      return { cluster, top, height: height - top - LANE_GAP, nodes };
    },
  );
  const width = Math.max(available, LABEL + (columns - 1) * step + WIDTH + 2 * PADDING);
  return { lanes, nodes: lanes.flatMap((it) => it.nodes), width, height: height - LANE_GAP };
}

type Node = ReturnType<typeof arrange>["nodes"][number];

export function ServiceGraph({ status }: { status: Status }) {
  const [element, available] = useWidth();
  const shape = JSON.stringify([status.services.map((it) => it.name), status.links.map((it) => [it.from, it.to])]);
  const positions = useMemo(() => rank(...(JSON.parse(shape) as Parameters<typeof rank>)), [shape]);
  const { lanes, nodes, width, height } = arrange(status, positions, available);

  const serving = (service: string) =>
    nodes.filter(
      (it) =>
        it.service === service && (it.instances.length === 0 || it.instances.some(({ state }) => state === "active")),
    );
  const wires = status.links
    .filter((it) => it.from !== it.to)
    .slice(0, MAX_WIRES)
    .flatMap((link) => {
      const pairs = serving(link.from).flatMap((from) => serving(link.to).map((to) => ({ from, to })));
      return pairs.map(({ from, to }, index) => {
        const [x1, x2] = from.x < to.x ? [from.x + WIDTH, to.x - 3] : [from.x, to.x + WIDTH + 3];
        const rate = link.measured?.milli_calls_s;
        // The rate is that of the whole link, so one of its lines carries it.
        const label = index === 0 && rate != null ? calls(rate) + (pairs.length > 1 ? " in all" : "") : undefined;
        return {
          key: `${link.from} ${link.to} ${index}`,
          d: `M${x1},${from.y} ${curve(x1, from.y, x2, to.y)}`,
          x: (x1 + x2) / 2,
          y: (from.y + to.y) / 2,
          rate,
          label,
        };
      });
    })
    .slice(0, MAX_WIRES);
  const moves = status.migrations.filter(isRunning).flatMap((move) => {
    const [from, to] = [move.from, move.to].map((cluster) =>
      nodes.find((it) => it.cluster === cluster && it.service === serviceOf(move.slot)),
    );
    if (!from || !to || from === to) return [];
    const edge = Math.sign(to.y - from.y) * (HEIGHT / 2 + 3);
    return [{ key: move.slot, d: `M${from.x + WIDTH / 2},${from.y + edge} V${to.y - edge}` }];
  });

  return (
    <div ref={element}>
      <Scroller>
        <div class="graph" style={{ width: `${width}px`, height: `${height}px` }}>
          {lanes.map(({ cluster, top, height }) => (
            <div
              key={cluster?.name ?? ""}
              class={`lane ${cluster?.tier ?? ""}`}
              style={{ top: `${top}px`, height: `${height}px` }}
            >
              <strong>{cluster?.name ?? (status.clusters.length > MAX_LANES ? "Elsewhere" : "No instances")}</strong>
              {cluster && (
                <>
                  <span>
                    {[
                      cluster.tier !== cluster.name && cluster.tier,
                      cluster.region,
                      cluster.state !== "ready" && cluster.state,
                    ]
                      .filter(Boolean)
                      .join(" · ")}
                  </span>
                  <span>€{figure(cluster.cpu_price_ueur_h / 1e6)}/vCPU·h</span>
                  <span>{cluster.carbon_g_kwh} g/kWh</span>
                </>
              )}
            </div>
          ))}
          <svg aria-hidden="true">
            {["call", "move"].map((id) => (
              <marker
                key={id}
                id={id}
                markerUnits="userSpaceOnUse"
                markerWidth="10"
                markerHeight="10"
                refX="7"
                refY="5"
                orient="auto"
              >
                <path d="M0,0 L10,5 L0,10z" />
              </marker>
            ))}
            {wires.map(({ key, d, rate }) => (
              <path
                key={key}
                d={d}
                class={rate ? "wire" : "wire idle"}
                stroke-width={Math.max(1.25, Math.log10(rate || 1) - 2.5)}
                marker-end="url(#call)"
              />
            ))}
            {moves.map(({ key, d }) => (
              <path key={key} d={d} class="wire moving" marker-end="url(#move)" />
            ))}
          </svg>
          {wires.map(
            ({ key, label, x, y }) =>
              label && (
                <span key={key} class="wire-label" aria-hidden="true" style={{ left: `${x}px`, top: `${y}px` }}>
                  <b>{label}</b>
                </span>
              ),
          )}
          {nodes.map((it) => (
            <ServiceNode key={`${it.service} ${it.cluster}`} node={it} status={status} />
          ))}
        </div>
      </Scroller>
      {status.clusters.length > MAX_LANES && (
        <p class="muted">Not drawn: {counted(status.clusters.length - MAX_LANES, "more cluster")}.</p>
      )}
    </div>
  );
}

/** An instance's state in a word. */
export function condition({ state, phase, is_pulling, exit_code }: Api["Binding"]): [Tone, string] {
  if (phase === "completed") return exit_code === 0 ? ["good", phase] : ["bad", "failed"];
  if (state === "draining" || state === "stopping") return ["plain", state];
  if (phase === "starting" || (phase === "ready" && state === "probing"))
    return ["busy", is_pulling ? "pulling" : "starting"];
  return [phase === "ready" ? "good" : "bad", words(phase)];
}

function ServiceNode({ node, status }: { node: Node; status: Status }) {
  const all = node.instances.map(condition);
  const service = status.services.find((it) => it.name === node.service);
  const [tone, word] = all.find(([it]) => it === "bad") ??
    all.find(([it]) => it !== "good") ??
    all[0] ?? ["plain", `${service?.ready}/${service?.wanted} ready`];
  const count = all.filter(([, it]) => it === word).length;
  const text = count === 0 ? word : count === all.length ? `${count} ${word}` : `${count} of ${all.length} ${word}`;
  const refused = status.refusals
    .filter((it) => it.service === node.service)
    .reduce((sum, it) => sum + it.milli_packets_s, 0);
  const load = status.loads.find((it) => it.service === node.service);
  const trouble = load?.degraded ? "degraded" : load?.saturation && "saturated";
  const alarm = refused > 0 ? `${calls(refused)} refused` : trouble;
  return (
    <a
      class={`node ${tone}`}
      href={pageOf(node.service)}
      style={{ left: `${node.x}px`, top: `${node.y - HEIGHT / 2}px`, width: `${WIDTH}px`, height: `${HEIGHT}px` }}
    >
      <strong title={short(node.service)}>{short(node.service)}</strong>
      <span class="hidden">in {node.cluster ?? "no cluster"}:</span>
      <span class="spread">
        <span class="dot">{text}</span>
        {tone === "good" && load?.cpu_percent != null && <span class="muted">{load.cpu_percent}% CPU</span>}
      </span>
      {alarm && <span class="badge bad alarm">{alarm}</span>}
    </a>
  );
}
