// The loss curve, as SVG.

import { h } from "./dom.js";
import { metric } from "./format.js";

const WIDTH = 960, HEIGHT = 250, LEFT = 44, RIGHT = 16, TOP = 10, BOTTOM = 26, MAX_POINTS = 500;

/** About `number` round values that cover `low` to `high`. */
function ticks(low, high, number) {
  const rough = (high - low || 1) / number, unit = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].find((factor) => factor * unit >= rough) * unit, first = Math.floor(low / step);
  const length = Math.max(2, Math.ceil(high / step) - first + 1);
  return Array.from({ length }, (_, index) => Number(((first + index) * step).toPrecision(6)));
}

/** Averages neighbors, so that a long run has at most `MAX_POINTS`. */
function downsample(points) {
  const size = Math.ceil(points.length / MAX_POINTS), result = [];
  for (let start = 0; start < points.length; start += size) {
    const part = points.slice(start, start + size);
    result.push([part.at(-1)[0], part.reduce((sum, [, loss]) => sum + loss, 0) / part.length]);
  }
  return result;
}

/** `train` and `validation`: pairs of step and loss, in order. */
export function lossChart(train, validation, totalSteps) {
  const all = [...(train = downsample(train)), ...(validation = downsample(validation))];
  const losses = all.map(([, loss]) => loss), last = Math.max(totalSteps ?? 1, ...all.map(([step]) => step));
  const levels = ticks(Math.min(0, ...losses), Math.max(...losses), 5), [low, high] = [levels[0], levels.at(-1)];
  const x = (step) => LEFT + ((WIDTH - LEFT - RIGHT) * step) / last;
  const y = (loss) => TOP + ((HEIGHT - TOP - BOTTOM) * (high - loss)) / (high - low);
  const line = (points) => h("polyline", { points: points.map(([step, loss]) => `${x(step)},${y(loss)}`).join(" ") });
  const dot = ([step, loss]) => h("circle", { cx: x(step), cy: y(loss), r: 3.5 });
  const label = `Loss by step, from ${metric(train[0]?.[1])} to ${metric(train.at(-1)?.[1])}`;
  return h("svg.chart", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": label },
    levels.map((level) => [
      h("line", { x1: LEFT, x2: WIDTH - RIGHT, y1: y(level), y2: y(level) }),
      h("text", { x: LEFT - 8, y: y(level) + 4, "text-anchor": "end" }, String(level)),
    ]),
    ticks(0, last, 10).filter((step) => Number.isInteger(step) && step <= last).map((step) =>
      h("text", { x: x(step), y: HEIGHT - 6, "text-anchor": "middle" }, step ? String(step) : "step 0")),
    h("g.train", line(train), train.slice(-1).map(dot)),
    h("g.validation", line(validation), validation.map(dot)));
}
