// A run's summary, its HTML report and its job as YAML.

import { get } from "./api.js";
import { code, empty, h, table, withCode } from "./dom.js";

/** The table of a summary, with its notes. */
export function scoreTable({ head, rows, notes }) {
  return h("div.stack.tight", rows.length > 0 && table(head, rows), notes.map((note) => h("p.quiet", note)));
}

/** The summary that a terminal shows too; null until the run has ended. */
export function runSummary(summary) {
  if (!summary) return null;
  const { status, table: scores, lines } = summary;
  const line = ({ label, text, tone }) =>
    [label && h("dt", tone ? h(`span.badge.${tone}`, label) : label), h("dd.text", withCode(text))];
  return h("section.summary.stack.tight", { "aria-label": "Summary" },
    h("h2", status[0].toUpperCase() + status.slice(1)),
    scoreTable(scores),
    lines.length > 0 && h("dl", lines.map(line)));
}

/** The report at `address`, in a sandboxed frame. `onLink` gets the target of a link that is clicked in it. */
export async function reportFrame(address, signal, onLink) {
  const { html } = await get(address, signal);
  if (html === null) return empty("No report", "A run writes its report when it ends; some kinds of job have none.");
  const frame = h("iframe.report", { src: "frame.html", sandbox: "allow-scripts", title: "Report" });
  frame.addEventListener("load", () => frame.contentWindow.postMessage(html, "*"), { once: true });
  const onMessage = ({ source, data }) => source === frame.contentWindow && onLink?.(String(data));
  addEventListener("message", onMessage, { signal });
  return frame;
}

export async function yamlBlock(address, signal) {
  const { yaml } = await get(address, signal);
  if (yaml === null) return empty("No job file", "It is written once the job has passed its checks.");
  const help = ["To continue on the command line, save this as ", h("code", "job.yaml"), " and run ",
    h("code", "lmray check job.yaml"), ", then ", h("code", "lmray run job.yaml"), "."];
  return [h("p.quiet", help), code(yaml, "The job as YAML")];
}
