// Time series.
import { useLayoutEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import { useConsole } from "../api/resource";
import type { Point } from "../api/types";
import { compact, milliseconds } from "../format";
import { here, params } from "../router";
import { Card, Empty, Loaded, Tabs } from "./layout";
import type { Tone } from "./text";

interface Props {
  points: Point[];
  lines: [field: keyof Point, label: string, tone: Tone][];
  format: (value: number | null) => string;
}

const HEIGHT = 170;
const TICK_SECONDS = [5, 15, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21_600, 43_200, 86_400];

function Plot({ points, lines, format }: Props) {
  const ref = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  useLayoutEffect(() => {
    const host = ref.current as HTMLDivElement;
    // A canvas cannot resolve CSS variables, so the host element does it.
    const color = (name: string) => () => {
      host.style.outlineColor = `var(--${name})`;
      return getComputedStyle(host).outlineColor;
    };
    const axis = { stroke: color("muted"), ticks: { show: false }, font: `11px ${getComputedStyle(host).fontFamily}` };
    const clock = (time: number, seconds = true) => new Date(time * 1000).toTimeString().slice(0, seconds ? 8 : 5);
    const latest = (self: uPlot, series: number) => self.data[series]?.at(-1) ?? null;
    const chart = new uPlot(
      {
        width: host.clientWidth,
        height: HEIGHT,
        cursor: { y: false, drag: { x: false } },
        scales: { y: { range: (_, __, max) => [0, max * 1.1 || 1] } },
        axes: [
          {
            ...axis,
            size: 26,
            space: 70,
            incrs: TICK_SECONDS,
            grid: { show: false },
            values: (_, times, __, ___, step) => times.map((time) => clock(time, step < 60)),
          },
          { ...axis, size: 60, grid: { stroke: color("line"), width: 1 }, values: (_, values) => values.map(format) },
        ],
        series: [
          { label: "Time", value: (self, time) => clock(time ?? latest(self, 0)) },
          ...lines.map(([, label, tone], position): uPlot.Series => ({
            label,
            stroke: color(tone),
            width: 1.75,
            // Healthy push and completion rates coincide, so the second line must not hide the first.
            dash: position === 1 ? [5, 5] : undefined,
            points: { size: 3 },
            value: (self, value, series, index) => format(index === null ? latest(self, series) : value),
          })),
        ],
      },
      [[], ...lines.map(() => [])],
      host,
    );
    plot.current = chart;
    const observer = new ResizeObserver(() => chart.setSize({ width: host.clientWidth, height: HEIGHT }));
    const redraw = () => chart.redraw(false);
    observer.observe(host);
    addEventListener("theme", redraw);
    return () => {
      observer.disconnect();
      removeEventListener("theme", redraw);
      chart.destroy();
    };
  }, []);
  useLayoutEffect(() => {
    plot.current?.setData([
      points.map((point) => point.time),
      ...lines.map(([field]) => points.map((point) => point[field])),
    ]);
  }, [points]);
  return <div class="chart" ref={ref} />;
}

export const Chart = (props: Props) =>
  props.points.length < 2 ? (
    <Empty title="Not enough history yet">Charts start when the daemon starts.</Empty>
  ) : (
    <Plot {...props} />
  );

const RANGES = { 15: "15 min", 60: "1 h", 360: "6 h", 1440: "24 h" };

/** Throughput and delivery delay of one queue, or of all. */
export function Activity({ queue }: { queue?: string }) {
  const { minutes = "15" } = params();
  const activity = useConsole<{ points: Point[] }>("activity", { queue, minutes });
  const ranges = <Tabs label="Time range" current={minutes} tabs={RANGES} href={(minutes) => here({ minutes })} />;
  return (
    <div class="columns">
      <Card title="Throughput" note="messages per second" actions={ranges}>
        <Loaded from={activity}>
          {({ points }) => (
            <Chart
              points={points}
              format={compact}
              lines={[
                ["pushed", "Pushed", "info"],
                ["completed", "Completed", "good"],
                ["failed", "Failed", "bad"],
              ]}
            />
          )}
        </Loaded>
      </Card>
      <Card title="Delivery lag" note="from push to pop" actions={ranges}>
        <Loaded from={activity}>
          {({ points }) => <Chart points={points} format={milliseconds} lines={[["deliveryMs", "Mean", "warn"]]} />}
        </Loaded>
      </Card>
    </div>
  );
}
