// Lays out an application: callers left of their callees, and one lane for each cluster.

import dagre from "@dagrejs/dagre";

export interface Position {
  column: number;
  /** The order within the column that crosses fewest links. */
  order: number;
}

/** Services without links fill at least this many columns. */
const MIN_COLUMNS = 4;
/** Layout time grows quickly with links, so only these count. */
const MAX_LINKS = 120;

export function rank(services: string[], links: [string, string][]): Map<string, Position> {
  const graph = new dagre.graphlib.Graph();
  graph.setGraph({ rankdir: "LR" });
  const inner = links.filter(([from, to]) => from !== to && services.includes(from) && services.includes(to));
  for (const [from, to] of inner.slice(0, MAX_LINKS)) {
    for (const name of [from, to]) graph.setNode(name, { width: 1, height: 1 });
    graph.setEdge(from, to, {});
  }
  if (inner.length > 0) dagre.layout(graph);
  const xs = [...new Set(graph.nodes().map((it) => graph.node(it).x))].sort((a, b) => a - b);
  let next = xs.length;
  return new Map(
    services.map((name) => {
      const node = graph.node(name);
      return [
        name,
        node
          ? { column: xs.indexOf(node.x), order: node.y }
          : { column: next++ % Math.max(xs.length, MIN_COLUMNS), order: 1e9 },
      ];
    }),
  );
}

/** Gives the services of one lane a row each, so that no two share a cell. */
export function stack(services: string[], positions: Map<string, Position>) {
  const heights: number[] = [];
  const placed = services.map((service) => ({ service, column: 0, order: 0, ...positions.get(service) }));
  const cells = placed
    .sort((a, b) => a.order - b.order)
    .map(({ service, column }) => {
      const row = heights[column] ?? 0;
      heights[column] = row + 1;
      return { service, column, row };
    });
  const rows = Math.max(1, ...cells.map((it) => it.row + 1));
  return { rows, cells: cells.map((it) => ({ ...it, row: it.row + (rows - (heights[it.column] ?? 0)) / 2 })) };
}
