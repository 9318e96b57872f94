// One amount per step of a report as bars, with that of staying put as a line.

import { useEffect } from "preact/hooks";
import uPlot from "uplot";
import type { Api } from "../api/client";
import { figure } from "../text";
import { useWidth } from "./basics";

/** A canvas does not follow the theme, so these read on both backgrounds. */
export const [INK, GRID] = ["#7d8598", "#7d859830"];
export const AXIS = { stroke: INK, font: "12px system-ui", ticks: { show: false } };

interface Props {
  steps: Api["ReportStep"][];
  field: keyof Api["Consumption"];
  scale: number;
  unit: string;
  colour: string;
}

export function Chart({ steps, field, scale, unit, colour }: Props) {
  const [element, width] = useWidth();
  useEffect(() => {
    const [first, last] = [steps[0], steps.at(-1)];
    if (!element.current || width === 0 || !first || !last) return;
    // The first step begins within an hour, and its bar stands at that hour.
    const length = Math.max(...steps.map((it) => it.to_ms - it.from_ms));
    const start = first === last ? first.from_ms : first.to_ms - length;
    const values = (side: "actual" | "staying_put") =>
      steps.map((it) => (it.covered_ms > 0 ? it[side][field] / scale : null));
    const value = (_: uPlot, it: number | null) => (it == null ? "" : `${figure(it)} ${unit}`);
    const plot = new uPlot(
      {
        width,
        height: 220,
        ms: 1,
        cursor: { drag: { x: false }, y: false },
        scales: {
          x: { range: [start - length, last.from_ms + length] },
          y: { range: (_, __, most) => [0, most * 1.1 || 1] },
        },
        axes: [
          { ...AXIS, grid: { show: false } },
          { ...AXIS, size: 68, grid: { stroke: GRID, width: 1 }, values: (_, all) => all.map(figure) },
        ],
        series: [
          { label: "From" },
          {
            label: "Actual",
            value,
            stroke: colour,
            fill: colour,
            paths: uPlot.paths.bars?.({ size: [0.7, width / steps.length / 1.6] }),
            points: { show: false },
          },
          {
            label: "Staying put",
            value,
            stroke: INK,
            width: 2,
            dash: [4, 4],
            points: { show: true, size: 5, fill: INK },
          },
        ],
      },
      [steps.map((it) => (it === first ? start : it.from_ms)), values("actual"), values("staying_put")],
      element.current,
    );
    return () => plot.destroy();
  }, [element, width, steps, field, scale, unit, colour]);
  return <div class="chart" ref={element} role="img" aria-label={`${unit} over time, actual and staying put`} />;
}
