// The store's runs: a list to search and sort, a run's live curves, and several runs compared.

import { get, load, poll, save } from "./api.js";
import { legend, lineChart } from "./chart.js";
import { badge, empty, field, fill, fillOnChange, h, heading, select, table, tabs } from "./dom.js";
import { count, metric, ownerName, when } from "./format.js";
import { connectionNotice } from "./jobs.js";
import { reportFrame, runSummary, yamlBlock } from "./report.js";

const LISTS = {
  runs: ["Runs", "Training, evaluation and batch inference, from this console or the command line.", "train"],
  sweeps: ["Sweeps", "Searches for the best hyperparameters.", "sweep"],
  pipelines: ["Pipelines", "Jobs that run one after another, with gates between them.", "pipeline"],
};
const TONES = { succeeded: "good", finished: "good", running: "busy", failed: "bad", oom: "bad", lost: "bad",
  stopped: "warn", unfinished: "warn", waiting: "warn" };
const COLUMNS = { name: "Name", state: "State", step: "Step", "eval.loss": "Validation loss", owner: "Owner",
  time: "Updated" };
const MAX_COMPARED = 10, POLL_MS = 3000;

export const stateBadge = (state) => badge(state, TONES[state]);
export const runAddress = (name, list = "runs") => `#/${list}/${encodeURIComponent(name)}`;
export const compareAddress = (names) => `#/compare/${names.map(encodeURIComponent).join("/")}`;
export const cell = (value) => (typeof value === "number" && !Number.isInteger(value) ? metric(value) : value ?? "–");

function differences(runs) {
  const keys = [...new Set(runs.flatMap((run) => Object.keys(run.settings)))].filter((key) => key !== "name");
  const rows = keys.filter((key) => new Set(runs.map((run) => run.settings[key])).size > 1)
    .map((key) => [h("code", key), ...runs.map((run) => String(run.settings[key] ?? "–"))]);
  return h("section.stack.tight", h("h2", "Settings that differ"),
    rows.length ? table(["Setting", ...runs.map((run) => run.name)], rows) : h("p.quiet", "None but their names."));
}

/** One metric of the runs `names`, kept up to date; for several, also the settings in which they differ. */
export async function curvesPanel(names, signal) {
  const chart = h("div.stack.tight"), choice = h("div"), settings = h("div"), [notice, onError] = connectionNotice();
  let chosen = load("metric") ?? "train.loss";
  const showChart = fillOnChange(chart, (runs) => runs.some((run) => run.points.length)
    ? [lineChart(runs, chosen), runs.length > 1 && legend(runs.map((run) => h("a", { href: run.address }, run.name)))]
    : empty("No steps yet", `The curve starts when ${chosen} is first logged.`));
  const showSettings = fillOnChange(settings, (runs) => runs.length > 1 && differences(runs));
  const showChoice = fillOnChange(choice, (metrics) => field("Metric",
    select(metrics.map((name) => [name, name]), chosen, { "data-key": "metric", onchange })));
  function onchange({ target }) {
    chosen = save("metric", target.value);
    refresh().catch(onError);
  }
  async function refresh() {
    const query = new URLSearchParams([["metric", chosen], ...names.map((name) => ["run", name])]);
    const { data, metrics } = await get(`api/curves?${query}`, signal);
    showChoice([...new Set([...metrics, chosen])]);
    showChart(data.map(({ name, points }) => ({ name, points, address: compareAddress([name]) })));
    showSettings(data.map(({ name, settings: own }) => ({ name, settings: own })));
  }
  await refresh();
  poll(refresh, { ms: POLL_MS, signal, onError });
  return [notice, h("section.card.stack.tight", h("div.fields", choice), chart), settings];
}

export async function compareView({ path, signal }) {
  const title = path.length > 1 ? `${count(path.length, "run")} compared` : path[0] ?? "Curves";
  return [heading(title), await curvesPanel(path, signal)];
}

/** `first`: the label of the tab that is live, and the function that renders it. */
export async function runView({ path: [name, tab], signal }, list, first) {
  const address = `api/runs/${encodeURIComponent(name)}`, page = runAddress(name, list);
  function onLink(href) {  // a pipeline's report links to those of its steps
    const step = href.match(/^\.\.\/([^/]+)\/[^/]+$/)?.[1];
    if (step) location.hash = `${runAddress(decodeURIComponent(step))}/report`;
  }
  const run = await get(address, signal);
  if (run.kind === "train") first = ["Curves", () => curvesPanel([name], signal)];
  const body = tab === "yaml" ? yamlBlock(`${address}/yaml`, signal)
    : first && !tab ? first[1]() : reportFrame(`${address}/report`, signal, onLink);
  const pages = first ? [[first[0], page], ["Report", `${page}/report`]] : [["Report", page]];
  const state = h("span"), showState = fillOnChange(state, stateBadge);
  const summary = h("div"), showSummary = fillOnChange(summary, runSummary);
  function show(latest) {
    showState(latest.state);
    showSummary(latest.summary);
  }
  show(run);
  poll(async () => show(await get(address, signal)), { ms: 2 * POLL_MS, signal, onError: () => {} });
  const by = run.owner ? ` by ${ownerName(run.owner)}` : "";
  return [
    heading(run.name, `${run.kind || "no job yet"}${by} · ${when(run.time)}`, state),
    tabs("Run", [...pages, ["YAML", `${page}/yaml`]]),
    !tab && (run.kind === "train" || !first) && summary,  // a sweep's live tab has its own table of the winner
    await body,
  ];
}

function runsTable({ data, total, query }, list, { selected, toggle, change }) {
  const fields = [...new Set([...Object.keys(COLUMNS), query.sort])];
  const head = fields.map((key) => {
    const isSorted = key === query.sort, order = isSorted && query.order === "asc" ? "desc" : "asc";
    const onclick = () => change({ sort: key, order, offset: 0 });
    return h("th", { "aria-sort": isSorted && `${query.order}ending` },
      h("button.sort", { type: "button", "data-key": `sort ${key}`, onclick }, COLUMNS[key] ?? key));
  });
  const rows = data.map((run) => [
    list === "runs" && h("input", { type: "checkbox", checked: selected.has(run.name), "data-key": `select ${run.name}`,
      "aria-label": `Compare ${run.name}`, onchange: ({ target }) => toggle(run.name, target) }),
    [h("a", { href: runAddress(run.name, list), "data-key": run.name }, run.label ?? run.name), " ",
      run.label ? h("code.quiet", run.name) : run.kind !== LISTS[list][2] && h("small.quiet", run.kind)],
    stateBadge(run.state), cell(run.step), metric(run.metrics["eval.loss"]), ownerName(run.owner),
    h("td.nowrap", when(run.time)),
    ...(query.sort in COLUMNS ? [] : [cell(run.sorted_by)]),
  ]);
  const turn = (label, offset) => h("button.small", { type: "button", onclick: () => change({ offset }) }, label);
  const end = query.offset + data.length;
  return [table(["", ...head], rows), h("div.row", h("p.quiet", `${query.offset + 1} to ${end} of ${count(total)}`),
    h("div.actions", query.offset > 0 && turn("Previous", Math.max(0, query.offset - query.limit)),
      end < total && turn("Next", end)))];
}

export async function runsView({ signal }, list) {
  const [title, subtitle, kind] = LISTS[list], [notice, onError] = connectionNotice();
  const query = load(`query.${list}`) ?? { list, search: "", sort: "time", order: "desc", offset: 0, limit: 50 };
  const selected = new Set(load("selected") ?? []), body = h("div.stack"), action = h("div"), known = h("datalist");
  const example = ["Start one on the command line, as with ", h("code", `lmray run configs/${kind}/demo.yaml`)];
  const show = fillOnChange(body, (page) => page.total ? runsTable(page, list, { selected, toggle, change })
    : query.search ? empty("Nothing matches", "Every word must occur in a run's name, owner, state or settings.")
      : empty(`No ${list} yet`, example));
  const showFields = fillOnChange(known, (fields) => fields.map((name) => new Option(name)));
  function toggle(name, box) {
    if (box.checked && selected.size >= MAX_COMPARED) box.checked = false;
    if (box.checked) selected.add(name);
    else selected.delete(name);
    showAction();
  }
  function showAction() {
    const names = save("selected", [...selected]), label = `Compare ${names.length} of at most ${MAX_COMPARED}`;
    fill(action, list === "runs" && names.length > 0 && h("a.button.primary", { href: compareAddress(names) }, label));
  }
  async function refresh() {
    const asked = { ...query }, { fields, ...page } = await get(`api/runs?${new URLSearchParams(asked)}`, signal);
    if (JSON.stringify(asked) === JSON.stringify(query)) show({ ...page, query: asked });
    showFields(fields);
  }
  function change(values) {
    save(`query.${list}`, Object.assign(query, values));
    refresh().catch(onError);
  }
  await refresh();
  showAction();
  poll(refresh, { ms: POLL_MS, signal, onError });
  known.id = "fields";
  const search = h("input", { type: "search", value: query.search, placeholder: "running adapter.r=16",
    oninput: ({ target }) => change({ search: target.value, offset: 0 }) });
  const sort = h("input", { list: known.id, value: query.sort in COLUMNS ? "" : query.sort,
    placeholder: "any setting or metric",
    onchange: ({ target }) => change({ sort: target.value || "time", order: "asc", offset: 0 }) });
  return [heading(title, subtitle, action), h("div.fields", field("Search", search), field("Sort by", sort), known),
    notice, body];
}
