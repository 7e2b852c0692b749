// A sweep, live: its trials, its front, and the present winner.

import { get, poll } from "./api.js";
import { scatterChart } from "./chart.js";
import { actionButton, announce, badge, empty, fill, fillOnChange, h, table, withCode } from "./dom.js";
import { count, metric } from "./format.js";
import { connectionNotice } from "./jobs.js";
import { postPromotion } from "./models.js";
import { cell, compareAddress, runsView, runView, stateBadge } from "./runs.js";

const POLL_MS = 3000, MAX_COMPARED = 10;
const signed = (value) => (value > 0 ? "+" : "") + metric(value);
const objective = (value) => (Number.isInteger(value) ? count(value) : cell(value));
/** A header that may break after its dots and underscores, so that the table fits the page. */
const dotted = (name) => h("th", name.split(/(?<=[._])/).flatMap((part) => [part, h("wbr")]));

function summaryPanel({ head, rows, sentence, notes }) {
  return [
    rows.length > 0 && table(head, rows, "table.outcome"),
    rows.length > 0 && h("p.notice", h("strong", sentence)),
    notes.length > 0 && h("ul.notes.quiet", notes.map((note) => h("li.text", withCode(note)))),
  ];
}

function chart({ objectives, quality_metric: quality, trials, winner }) {
  const other = Object.keys(objectives).find((name) => name !== quality), order = trials.map(({ id }) => id).sort();
  const points = trials.filter((trial) => trial.state === "finished").map((trial) => ({
    x: other ? trial.metrics[other] : order.indexOf(trial.id) + 1, y: trial.metrics[quality], label: trial.id,
    isOnFront: Boolean(other) && trial.is_on_front, isWinner: trial.id === winner,
  })).filter(({ x, y }) => Number.isFinite(x) && Number.isFinite(y)).sort((a, b) => b.isWinner - a.isWinner);
  return points.length > 0 && h("section.card.stack.tight",
    h("h2", `${quality} by ${other ?? "trial"}`), scatterChart(points, `${quality} by ${other ?? "trial"}`),
    other && h("p.quiet", "The line joins the front: the trials that no other beats in both."));
}

function trialsPanel(name, sweep, promote, errors) {
  const { trials, space, metrics, winner } = sweep, path = (trial) => `${name}/trials/${trial.id}`;
  if (!trials.length) return empty("No trials yet", "They appear here as they start.");
  const tie = `within ${sweep.margin} of the best`;
  const rows = trials.map((trial) => [
    h("td.nowrap", h("a", { href: compareAddress([path(trial)]), "data-key": trial.id }, trial.id), " ",
      trial.id === winner ? badge("winner", "good") : trial.is_tied && h("span", { title: tie }, badge("="))),
    h("td", { title: trial.error || null }, stateBadge(trial.state)), trial.step,
    ...metrics.map((key) => objective(trial.metrics[key])),
    trial.interval && trial.id !== winner ? trial.interval.map(signed).join(" to ") : "–",
    ...space.map((key) => cell(trial.values[key])),
    h("td.end", trial.state === "finished" && sweep.artifact && (trial.has_weights
      ? actionButton("button.small", "Promote", () => promote(trial.id, sweep), errors, `promote ${trial.id}`)
      : h("span.quiet", "weights removed"))),
  ]);
  const numEnded = trials.filter((trial) => trial.state !== "unfinished").length;
  const overlay = h("a", { href: compareAddress(trials.slice(0, MAX_COMPARED).map(path)) }, "Compare the best curves");
  const difference = `${sweep.quality_metric} minus the winner's (95 %)`;
  return [
    ...summaryPanel(sweep.summary),
    chart(sweep),
    h("div.row", h("p.quiet", `${numEnded} of ${count(Math.max(sweep.num_trials, trials.length), "trial")} ended`),
      overlay),
    table(["Trial", "State", "Step", ...[...metrics, difference, ...space].map(dotted), ""], rows, "table.trials"),
  ];
}

async function trialsTab(name, signal) {
  const address = `api/sweeps/${encodeURIComponent(name)}`, [notice, onError] = connectionNotice();
  const body = h("div.stack"), errors = h("div");
  async function promote(id, { artifact }) {
    if (!confirm(`Put trial ${id} in production as ${artifact}? Endpoints that serve it switch to it.`)) return;
    const promotion = await postPromotion(`${address}/trials/${id}/promote`, undefined, signal);
    const { artifact: version, scores, warnings = [] } = promotion;
    fill(errors, h("div.notice.good", h("strong", `Trial ${id} is in production`), " as ", h("code", version)),
      ...(scores ? [h("div.notice", scores.text)] : []),
      ...warnings.map((warning) => h("div.notice.warn", warning)));
    announce(`Trial ${id} is in production`);
  }
  const show = fillOnChange(body, (sweep) => trialsPanel(name, sweep, promote, errors));
  const refresh = async () => show(await get(address, signal));
  await refresh();
  poll(refresh, { ms: POLL_MS, signal, onError });
  return [notice, errors, body];
}

export function sweepsView(context) {
  const { path: [name], session, signal } = context;
  if (!name) return runsView(context, "sweeps");
  return runView(context, "sweeps", session.can_operate && ["Trials", () => trialsTab(name, signal)]);
}
