// Lays out an application: one box for each service, callers before their callees, and unlinked services below.

import dagre from "@dagrejs/dagre";

export const BOX = { width: 164, height: 62 };
const [GAP, MARGIN, MIN_RANK_GAP, MAX_RANK_GAP, ARROW] = [14, 12, 36, 130, 8];
/** A graph with more ranks runs downwards, if that makes it narrower. */
const MAX_COLUMNS = 8;
/** Layout time grows quickly with links, so only this many get a line. */
const MAX_LINES = 120;

export type Point = { x: number; y: number };
type Link = [from: string, to: string];

const transpose = ({ x, y }: Point) => ({ x: y, y: x });

/** An SVG path and its arrowhead. It crosses each rank straight, in the lane that dagre kept free, and bends between ranks. */
function route(stops: Point[], depth: number, turn: (it: Point) => Point) {
  const [first, last] = [stops[0], stops.at(-1)] as [Point, Point];
  const sign = Math.sign(last.x - first.x);
  const half = (sign * depth) / 2;
  // A link against the flow meets its boxes off centre, apart from the others.
  if (sign < 0) for (const it of [first, last]) it.y += 2 * ARROW;
  const at = (x: number, y: number) => `${turn({ x, y }).x},${turn({ x, y }).y}`;
  const bends = stops.slice(1).map((to, index) => {
    const from = stops[index] as Point;
    const [start, end] = [from.x + half, to.x - half - sign * ARROW];
    const middle = (start + end) / 2;
    return `${at(start, from.y)} C${at(middle, from.y)} ${at(middle, to.y)} ${at(end, to.y)}`;
  });
  const [tip, base] = [last.x - half, last.x - half - sign * ARROW];
  return {
    path: `M${bends.join(" L")}`,
    arrow: `M${at(tip, last.y)} ${at(base, last.y - 4.5)} ${at(base, last.y + 4.5)}z`,
  };
}

function flow(links: Link[], available: number, direction: "right" | "down") {
  const turn = direction === "down" ? transpose : (it: Point) => it;
  const box = turn({ x: BOX.width, y: BOX.height });
  const graph = new dagre.graphlib.Graph();
  graph.setGraph({ rankdir: "LR", nodesep: GAP, edgesep: 8, ranksep: MIN_RANK_GAP });
  for (const link of links) {
    for (const name of link) graph.setNode(name, { width: box.x, height: box.y });
    graph.setEdge(...link, {});
  }
  if (links.length > 0) dagre.layout(graph);
  const ranks = [...new Set(graph.nodes().map((it) => graph.node(it).x))].sort((a, b) => a - b);
  const lanes = links.map(([from, to]): Point[] =>
    [graph.node(from), ...graph.edge(from, to).points, graph.node(to)].filter((it) => ranks.includes(it.x)),
  );
  const spare = direction === "down" ? 0 : (available - ranks.length * box.x) / (ranks.length - 1);
  // Many lines need more room to bend.
  const gap = Math.min(MAX_RANK_GAP, Math.max(MIN_RANK_GAP, links.length, spare));
  const top = Math.min(...lanes.flat().map((it) => it.y));
  const place = ({ x, y }: Point) => ({
    x: MARGIN + box.x / 2 + ranks.indexOf(x) * (box.x + gap),
    y: MARGIN + box.y / 2 + y - top,
  });
  return {
    ranks: ranks.length,
    centres: new Map(graph.nodes().map((it) => [it, turn(place(graph.node(it)))])),
    lines: new Map(lanes.map((it, index) => [String(links[index]), route(it.map(place), box.x, turn)])),
    ...extent(lanes.flat().map(place).map(turn)),
  };
}

const extent = (centres: Point[]) => ({
  width: Math.max(0, ...centres.map((it) => it.x + BOX.width / 2 + MARGIN)),
  height: Math.max(0, ...centres.map((it) => it.y + BOX.height / 2 + MARGIN)),
});

/** Aims at the `available` width, and may exceed it. The key of a line is `from,to`. */
export function layOut(services: string[], links: Link[], available: number) {
  const drawn = links
    .filter(([from, to]) => from !== to && services.includes(from) && services.includes(to))
    .slice(0, MAX_LINES);
  const right = flow(drawn, available - 2 * MARGIN, "right");
  const down = right.ranks > MAX_COLUMNS ? flow(drawn, available, "down") : right;
  const { centres, lines, width, height } = down.width < right.width ? down : right;
  const columns = Math.max(2, Math.floor((Math.max(width, available) - 2 * MARGIN + GAP) / (BOX.width + GAP)));
  for (const [index, name] of services.filter((it) => !centres.has(it)).entries())
    centres.set(name, {
      x: MARGIN + BOX.width / 2 + (index % columns) * (BOX.width + GAP),
      y: height + MARGIN + BOX.height / 2 + Math.floor(index / columns) * (BOX.height + GAP),
    });
  const boxes = extent([...centres.values()]);
  return { centres, lines, width: Math.max(width, boxes.width), height: Math.max(height, boxes.height) };
}
