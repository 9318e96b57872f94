// The clusters in one column per tier, with the paths between them.

import type { Api } from "../api/client";
import { useQuery } from "../location";
import { bandwidth, counted, figure, percent, roundTrip, sentence } from "../text";
import { Badge, useWidth } from "./basics";

const [HEAD, CARD, GAP, MARGIN] = [34, 146, 44, 20];
/** More lines than this cannot be told apart. The table lists the others. */
const MAX_PATHS = 17;
/** Of more paths than one cluster has, the idle direct ones are not drawn. */
const FEW_PATHS = 12;
const MAX_LABELS = 8;

/** `paths` has the most important first. */
export function MeshMap({ overview, paths }: { overview: Api["Overview"]; paths: Api["ClusterPath"][] }) {
  const [element, width] = useWidth();
  const tiers = overview.tiers.filter((it) => it.clusters > 0);
  const columns = tiers.map(({ tier }) => overview.clusters.filter((it) => it.tier === tier));
  const cardWidth = Math.min(250, width * 0.235);
  const left = (column: number) => MARGIN + (column * (width - cardWidth - 2 * MARGIN)) / Math.max(1, tiers.length - 1);
  const middle = (row: number) => HEAD + row * (CARD + GAP) + CARD / 2;
  const cells = new Map(columns.flatMap((it, column) => it.map(({ name }, row) => [name, { column, row }] as const)));

  const drawn = paths.filter((it) => paths.length <= FEW_PATHS || it.state !== "direct" || it.bytes_s);
  const taken = new Set<string>();
  const lines = drawn.slice(0, MAX_PATHS).flatMap((path) => {
    const [a, b] = path.clusters.flatMap((it) => cells.get(it) ?? []).sort((a, b) => a.column - b.column);
    if (!a || !b || a === b) return [];
    const [x1, y1, x2, y2] = [left(a.column) + cardWidth, middle(a.row), left(b.column), middle(b.row)];
    if (a.column === b.column) {
      const [x, bend] = a.column === tiers.length - 1 ? [x1, MARGIN] : [x2, -MARGIN];
      return [{ path, d: `M${x},${y1} C${x + bend},${y1} ${x + bend},${y2} ${x},${y2}`, x, y: y1, hasLabel: false }];
    }
    const x = (x1 + x2) / 2;
    let y = (y1 + y2) / 2;
    let d = `M${x1},${y1} ${curve(x1, y1, x2, y2)}`;
    if (b.column - a.column > 1) {
      // It passes between two cards of the middle column.
      y = middle(Math.floor((a.row + b.row) / 2)) + (CARD + GAP) / 2;
      d = `M${x1},${y1 + 30} ${curve(x1, y1 + 30, left(1), y)} h${cardWidth} ${curve(left(1) + cardWidth, y, x2, y2 + 30)}`;
    }
    const hasLabel = taken.size < MAX_LABELS && !taken.has(`${x},${y}`);
    taken.add(`${x},${y}`);
    return [{ path, d, x, y, hasLabel }];
  });

  return (
    <div
      class="map"
      ref={element}
      style={{
        "--card": `${cardWidth}px`,
        "--height": `${CARD}px`,
        "--gap": `${GAP}px`,
        "--head": `${HEAD}px`,
        "--margin": `${MARGIN}px`,
      }}
    >
      <svg aria-hidden="true">
        {lines.map(({ path, d }) => (
          <path
            key={String(path.clusters)}
            d={d}
            class={`wire ${path.state} ${path.bytes_s ? "used" : ""}`}
            stroke-width={Math.max(1.5, Math.log10(path.bytes_s || 1) - 1.5)}
          />
        ))}
      </svg>
      {lines
        .filter((it) => it.hasLabel)
        .map(({ path, x, y }) => (
          <span
            key={String(path.clusters)}
            class="wire-label"
            aria-hidden="true"
            style={{ left: `${x}px`, top: `${y}px` }}
          >
            <b>{path.state === "unreachable" ? "broken" : path.rtt_us != null ? roundTrip(path.rtt_us) : path.state}</b>
            {path.bytes_s != null && bandwidth(path.bytes_s)}
          </span>
        ))}
      {tiers.map((tier, column) => (
        <div key={tier.tier} class={`column ${tier.tier}`}>
          <h3>
            {sentence(tier.tier)} <span class="muted">{counted(tier.clusters, "cluster")}</span>
          </h3>
          {columns[column]?.map((it) => (
            <Cluster key={it.name} cluster={it} />
          ))}
        </div>
      ))}
    </div>
  );
}

/** An SVG curve that leaves and arrives horizontally. */
const curve = (x1: number, y1: number, x2: number, y2: number) =>
  `C${(x1 + x2) / 2},${y1} ${(x1 + x2) / 2},${y2} ${x2},${y2}`;

function Cluster({ cluster: it }: { cluster: Api["ClusterSummary"] }) {
  const { query, href } = useQuery();
  const isChosen = query.cluster === it.name;
  return (
    <a class={`cluster ${it.state}`} href={href({ cluster: isChosen ? "" : it.name })} aria-current={isChosen}>
      <span class="spread">
        <strong title={it.name}>{it.name}</strong>
        {it.state === "ready" ? (
          <span class="muted">{it.region}</span>
        ) : (
          <Badge tone={it.state === "lost" ? "bad" : "warn"}>{it.state}</Badge>
        )}
      </span>
      <span class="muted">
        {it.ready_nodes < it.nodes && `${it.ready_nodes}/`}
        {counted(it.nodes, "node")} · {counted(it.instances, "instance")}
      </span>
      <Meter label="CPU" value={percent(it.cpu_requested_milli, it.cpu_milli)} />
      <Meter label="Memory" value={percent(it.memory_requested_bytes, it.memory_bytes)} />
      <span class="spread">
        <span class="muted">Price</span>
        <span>
          <b>€{figure(it.cpu_price_ueur_h / 1e6)}</b>/vCPU·h
        </span>
      </span>
      <span class="spread">
        <span class="muted">Carbon</span>
        <span>
          <b>{it.carbon_g_kwh}</b> g/kWh
        </span>
      </span>
    </a>
  );
}

function Meter({ label, value }: { label: string; value: number }) {
  return (
    <span class="meter muted" title={`${label} that instances request`}>
      {label}
      <span class="track">
        <i style={{ width: `${Math.min(100, value)}%` }} />
      </span>
      <span>{value}%</span>
    </span>
  );
}
