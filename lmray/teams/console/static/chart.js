// Curves and scatter plots, as SVG.

import { h } from "./dom.js";
import { metric } from "./format.js";

const HEIGHT = 250, LEFT = 52, RIGHT = 16, TOP = 10, BOTTOM = 26, MAX_POINTS = 500;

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

function tickLabel(value) {
  const size = Math.abs(value), compact = { notation: "compact", maximumSignificantDigits: 4 };
  if (size >= 1e5) return value.toLocaleString("en-US", compact);
  return size && size < 1e-3 ? value.toExponential() : String(value);
}

/** Axes over the ranges `[low, high]`, around `draw(x, y)`. No wider than the screen, so labels keep their size. */
function plot(label, across, up, draw, { isSteps = true } = {}) {
  const width = Math.min(960, innerWidth - 70), levels = ticks(...up, 5), [low, high] = [levels[0], levels.at(-1)];
  const marks = ticks(...across, Math.round(width / 100));
  const [first, last] = isSteps ? across : [marks[0], marks.at(-1)];
  const x = (value) => LEFT + ((width - LEFT - RIGHT) * (value - first)) / (last - first);
  const y = (value) => TOP + ((HEIGHT - TOP - BOTTOM) * (high - value)) / (high - low);
  return h("svg.chart", { viewBox: `0 0 ${width} ${HEIGHT}`, role: "img", "aria-label": label },
    levels.map((level) => [
      h("line", { x1: LEFT, x2: width - RIGHT, y1: y(level), y2: y(level) }),
      h("text", { x: LEFT - 8, y: y(level) + 4, "text-anchor": "end" }, tickLabel(level)),
    ]),
    marks.filter((mark) => !isSteps || (Number.isInteger(mark) && mark <= last)).map((mark) => h("text",
      { x: x(mark), y: HEIGHT - 6, "text-anchor": "middle" }, isSteps && !mark ? "step 0" : tickLabel(mark))),
    draw(x, y));
}

const range = (values) => [Math.min(...values), Math.max(...values)];
const line = (points, x, y) => h("polyline", { points: points.map(([a, b]) => `${x(a)},${y(b)}`).join(" ") });
const dots = (points, x, y) => points.map(([a, b]) => h("circle", { cx: x(a), cy: y(b), r: 3.5 }));

/** `train` and `validation`: pairs of step and loss, in order. */
export function lossChart(train, validation, totalSteps) {
  const all = [...(train = downsample(train)), ...(validation = downsample(validation))];
  const last = Math.max(totalSteps ?? 1, ...all.map(([step]) => step));
  const label = `Loss by step, from ${metric(train[0]?.[1])} to ${metric(train.at(-1)?.[1])}`;
  return plot(label, [0, last], range([0, ...all.map(([, loss]) => loss)]), (x, y) => [
    h("g.train", line(train, x, y), dots(train.slice(-1), x, y)),
    h("g.validation", line(validation, x, y), dots(validation, x, y))]);
}

/** `runs`: up to ten, each with `points`, pairs of step and value. */
export function lineChart(runs, name) {
  const all = runs.flatMap(({ points }) => points), last = Math.max(1, ...all.map(([step]) => step));
  return plot(`${name} by step`, [0, last], range(all.map(([, value]) => value)), (x, y) =>
    runs.map(({ points }, index) => h(`g.series-${index}`, line(points, x, y), dots(points.slice(-1), x, y))));
}

/** The labels of the runs of a `lineChart`, in its colors. */
export function legend(labels) {
  return h("p.legend", labels.map((label, index) => h(`span.series-${index}`, label)));
}

/** `points`: `{x, y, label, isOnFront, isWinner}`, the most important first. Where they overlap, that one is on top and
 * keeps its label. */
export function scatterChart(points, label) {
  const front = points.filter((point) => point.isOnFront).map(({ x, y }) => [x, y]).sort(([a], [b]) => a - b);
  function draw(x, y) {
    const labeled = [], isNear = (a, b) => Math.abs(x(a.x) - x(b.x)) < 24 && Math.abs(y(a.y) - y(b.y)) < 12;
    for (const point of points) if (!labeled.some((other) => isNear(point, other))) labeled.push(point);
    return [h("g.train", line(front, x, y)), points.map((point) =>
      h(point.isWinner ? "g.validation" : "g.train", dots([[point.x, point.y]], x, y), labeled.includes(point)
        && h("text", { x: x(point.x), y: y(point.y) - 6, "text-anchor": "middle" }, point.label))).reverse()];
  }
  const [low, high] = range(points.map(({ y }) => y)), margin = (high - low) / 8;  // for the labels
  return plot(label, range(points.map(({ x }) => x)), [low, high + margin], draw, { isSteps: false });
}
