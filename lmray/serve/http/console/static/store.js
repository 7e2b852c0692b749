// Everything in the store, whoever made it: runs, sweeps, pipelines and registered models. Read-only.

import { get } from "./api.js";
import { badge, empty, failure, h, heading, table, tabs } from "./dom.js";
import { bytes, metric, shortName, when } from "./format.js";
import { reportFrame, yamlBlock } from "./report.js";

const LISTS = {
  runs: ["Runs", "Training, evaluation and batch inference, from this console or the command line.", "train"],
  sweeps: ["Sweeps", "Searches for the best hyperparameters.", "sweep"],
  pipelines: ["Pipelines", "Jobs that run one after another, with gates between them.", "pipeline"],
};
const TONES = { succeeded: "good", running: "busy", failed: "bad", stopped: "warn", unfinished: "warn" };

const listOf = (run) => ({ sweep: "sweeps", pipeline: "pipelines" })[run.kind] ?? "runs";
const runAddress = (name, list = "runs") => `#/${list}/${encodeURIComponent(name)}`;

async function runView({ path: [name, tab], signal }, list) {
  const address = `api/runs/${encodeURIComponent(name)}`, page = runAddress(name, list);
  function onLink(href) {  // a pipeline's report links to those of its steps
    const step = href.match(/^\.\.\/([^/]+)\/[^/]+$/)?.[1];
    if (step) location.hash = runAddress(decodeURIComponent(step));
  }
  const [run, body] = await Promise.all([
    get(address, signal),
    tab === "yaml" ? yamlBlock(`${address}/yaml`, signal) : reportFrame(`${address}/report`, signal, onLink),
  ]);
  return [
    heading(run.name, `${run.kind || "no job yet"} · ${when(run.time)}`, badge(run.state, TONES[run.state])),
    tabs("Run", [["Report", page], ["YAML", `${page}/yaml`]]),
    body,
  ];
}

export async function runsView(context, list) {
  if (context.path[0]) return runView(context, list);
  const [title, subtitle, kind] = LISTS[list], { data } = await get("api/runs", context.signal);
  const rows = data.filter((run) => listOf(run) === list).map((run) => [
    [h("a", { href: runAddress(run.name, list) }, run.label ?? run.name), " ", run.label && h("code.quiet", run.name)],
    run.kind || "–",
    badge(run.state, TONES[run.state]),
    metric(run.metrics["eval.loss"]),
    h("td.nowrap", bytes(run.num_bytes)),
    h("td.nowrap", when(run.time)),
  ]);
  const example = ["Start one on the command line, as with ", h("code", `lmray run configs/${kind}/demo.yaml`)];
  return [
    heading(title, subtitle),
    rows.length
      ? table(["Name", "Kind", "State", "Validation loss", "Size", "Updated"], rows)
      : empty(`No ${list} yet`, example),
  ];
}

function artifactSection({ name, label, versions, error }) {
  const rows = versions.map((version) => [
    [h("code", version.id), " ", version.stages.map((stage) => badge(stage, stage === "production" ? "good" : "busy"))],
    `${version.kind}${version.base ? ` of ${shortName(version.base)}` : ""}`,
    metric(version.metrics["eval.loss"]),
    bytes(version.num_bytes),
    when(version.created),
    h("td.end", version.run && h("a", { href: runAddress(version.run) }, "Report")),
  ]);
  return h("section.stack.tight",
    h("h2", label ?? name, " ", label && h("code.quiet", name)),
    error
      ? failure("It cannot be read", error)
      : table(["Version", "Kind", "Validation loss", "Size", "Registered", ""], rows, "table.versions"));
}

export async function registryView({ signal }) {
  const { data } = await get("api/registry", signal);
  return [
    heading("Model registry", "Every registered adapter and model, with its versions and stages."),
    data.length ? data.map(artifactSection) : empty("Nothing is registered yet", "A finished job registers its model."),
  ];
}
