// A service's calls, failures and response time over the last hour, with its moves and updates marked.

import { useEffect } from "preact/hooks";
import uPlot from "uplot";
import { type Api, api, body, parts } from "../api/client";
import { usePoll } from "../api/poll";
import { figure, words } from "../text";
import { Card, Empty, Loaded, useWidth } from "./basics";
import { AXIS, GRID, INK } from "./chart";
import { useEvents } from "./events";

type Line = { label: string; stroke: string; field: Exclude<keyof Api["Responses"], `is_${string}`> };
type Props = { series: Api["CallSeries"]; marks: Api["MeshEvent"][]; title: string; lines: Line[] };

const INTERVAL_MS = 10_000;
const MARKED = ["moved", "restored", "updated", "rolled_back", "scaled"];
/** All fields count thousandths of their chart's unit. */
const CHARTS: Record<string, Line[]> = {
  "Calls per second": [
    { label: "All", stroke: "#5b6ef5", field: "milli_calls_s" },
    { label: "Failed", stroke: "#e5484d", field: "milli_failures_s" },
  ],
  "Response time, ms": [
    { label: "Median", stroke: "#5b6ef5", field: "median_us" },
    { label: "99th percentile", stroke: "#d98a1f", field: "p99_us" },
  ],
};

export function LastHour({ name }: { name: string }) {
  const calls = usePoll(
    (signal) =>
      body(
        api.GET("/v1/services/{namespace}/{application}/{service}/calls", { signal, params: { path: parts(name) } }),
      ),
    [name],
    INTERVAL_MS,
  );
  const marks =
    useEvents({ workload: name, within_s: 3_600 }).data?.items.filter((it) => MARKED.includes(it.reason)) ?? [];
  return (
    <Card title="Last hour">
      <Loaded from={calls}>
        {(series) =>
          series.steps.some((it) => it.responses.milli_calls_s > 0) ? (
            <div class="halves">
              {Object.entries(CHARTS).map(([title, lines]) => (
                <div key={title}>
                  <h3>{title}</h3>
                  <Plot {...{ series, marks, title, lines }} />
                </div>
              ))}
            </div>
          ) : (
            <Empty>No call has been measured.</Empty>
          )
        }
      </Loaded>
      {calls.data?.steps.some((it) => it.responses.is_untimed) && (
        <p class="muted">
          Response times in HTTP/2, gRPC and streams are not measured, and their calls are round trips.
        </p>
      )}
      {calls.data?.steps.some((it) => it.responses.is_opaque) && (
        <p class="muted">Error responses are not measured, except in plain HTTP/1.</p>
      )}
    </Card>
  );
}

function Plot({ series, marks, title, lines }: Props) {
  const [element, width] = useWidth();
  const versions = marks.map((it) => it.version).join();
  useEffect(() => {
    if (!element.current || width === 0) return;
    const { from_ms, to_ms, step_ms, steps } = series;
    const known = new Map(steps.map((it) => [it.at_ms, it.responses]));
    const times: number[] = [];
    for (let at = from_ms - (from_ms % step_ms); at < to_ms; at += step_ms) times.push(at);
    const values = ({ field }: Line) =>
      times.map((at) => known.get(at)?.[field]).map((it) => (it == null ? null : it / 1e3));
    const plot = new uPlot(
      {
        width,
        height: 200,
        ms: 1,
        padding: [20, 16, 0, 0],
        cursor: { drag: { x: false }, y: false },
        scales: {
          x: { range: [Math.max(from_ms, steps[0]?.at_ms ?? 0), Math.max(to_ms, ...marks.map((it) => it.last_ms))] },
          y: { range: (_, __, most) => [0, most * 1.1 || 1] },
        },
        axes: [
          {
            ...AXIS,
            size: 28,
            space: 70,
            incrs: [1, 2, 5, 10, 20, 30].map((it) => it * 60_000),
            grid: { show: false },
            values: (_, all) => all.map(clock),
          },
          { ...AXIS, grid: { stroke: GRID, width: 1 }, values: (_, all) => all.map(figure) },
        ],
        series: [{}, ...lines.map(({ label, stroke }) => ({ label, stroke, width: 2 }))],
        hooks: { draw: [(it) => drawMarks(it, marks)] },
      },
      [times.map((it) => it + step_ms / 2), ...lines.map(values)],
      element.current,
    );
    return () => plot.destroy();
  }, [element, width, series, lines, versions]);
  const label = [title, ...marks.map((it) => `${words(it.reason)} at ${clock(it.last_ms)}`)].join("; ");
  return <div class="chart" ref={element} role="img" aria-label={label} />;
}

const clock = (ms: number) => new Date(ms).toLocaleTimeString(undefined, { timeStyle: "short" });

/** Draws from right to left, and leaves out a label that would touch the one before. */
function drawMarks(plot: uPlot, marks: Api["MeshEvent"][]) {
  const [{ ctx, bbox }, pixel] = [plot, devicePixelRatio];
  ctx.save();
  Object.assign(ctx, { fillStyle: INK, font: `${12 * pixel}px system-ui`, textAlign: "right", textBaseline: "top" });
  let edge = Number.POSITIVE_INFINITY;
  for (const it of marks) {
    for (const at of new Set([it.last_ms, it.first_ms])) {
      const x = plot.valToPos(at, "x", true);
      if (x < bbox.left) continue;
      ctx.fillRect(x, bbox.top - 4 * pixel, pixel, bbox.height + 4 * pixel);
      if (x > edge) continue;
      ctx.fillText(words(it.reason), x + 12 * pixel, 0);
      edge = x - ctx.measureText(`${it.reason}  `).width;
    }
  }
  ctx.restore();
}
