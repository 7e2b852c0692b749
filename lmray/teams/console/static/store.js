// The model registry: every version in the store, whoever made it. Read-only.

import { get } from "./api.js";
import { badge, empty, failure, h, heading, table } from "./dom.js";
import { bytes, metric, ownerName, shortName, when } from "./format.js";
import { runAddress } from "./runs.js";

function scoreCell(score) {
  if (!score) return "–";
  const rows = score.digest && h("p", h("small.quiet", `rows ${score.digest.slice(0, 6)}`));
  return [metric(score.value), " ", h("small.quiet", score.metric.replace("eval.", "").replaceAll("_", " ")), rows];
}

function artifactSection({ name, label, versions, error }) {
  const rows = versions.map((version) => [
    [h("code", version.id), " ", version.stages.map((stage) => badge(stage, stage === "production" ? "good" : "busy"))],
    `${version.kind}${version.base ? ` of ${shortName(version.base)}` : ""}`,
    scoreCell(version.score),
    version.endpoints ? version.endpoints.join(", ") || "–" : "unknown",
    ownerName(version.owner),
    h("td.nowrap", bytes(version.num_bytes)),
    when(version.created),
    h("td.end", version.run && h("a", { href: `${runAddress(version.run)}/report` }, "Report")),
  ]);
  return h("section.stack.tight",
    h("h2", label ?? name, " ", label && h("code.quiet", name)),
    error
      ? failure("It cannot be read", error)
      : table(["Version", "Kind", "Score", "Served by", "Owner", "Size", "Registered", ""], rows, "table.versions"));
}

export async function registryView({ signal }) {
  const { data } = await get("api/registry", signal);
  return [
    heading("Model registry",
      "Every registered adapter and model, with its versions and stages. Only scores of the same rows compare."),
    data.length ? data.map(artifactSection) : empty("Nothing is registered yet", "A finished job registers its model."),
  ];
}
