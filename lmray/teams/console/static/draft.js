// The choices for a new job, kept for each file until the tab closes, and the steps that lead through them.

import { get, load, save } from "./api.js";
import { h } from "./dom.js";

const STEPS = ["Add a file", "Confirm the columns", "Check and start"];

export function steps(current, file) {
  const addresses = ["#/new", `#/new/${file}`];
  return h("ol.steps", { "aria-label": "Steps" }, STEPS.map((label, index) => index < current
    ? h("li.done", h("a", { href: addresses[index] }, label))
    : h("li", { "aria-current": index === current && "step" }, label)));
}

/** `{reading, columns, method, base, name, epochs}`, each missing until it is chosen. */
export function loadDraft(file) {
  return load(`draft.${file}`) ?? {};
}

export function updateDraft(file, changes) {
  return save(`draft.${file}`, { ...loadDraft(file), ...changes });
}

/** Makes the next job a new version of `model`; null: a model of its own. */
export function setNextModel(model) {
  save("next-model", model && { base: model.base, name: model.suffix });
}

export function getNextModel() {
  return load("next-model");
}

export function getFile(id, signal) {
  return get(`../v1/files/${encodeURIComponent(id)}`, signal);
}

/** The body that creates the job, and that the preflight checks. */
export function toRequest(file, { reading, columns, method = "supervised", base, name, epochs }) {
  return {
    model: base,
    training_file: file,
    suffix: name,
    method: { type: method, [method]: { hyperparameters: { n_epochs: epochs || "auto" } } },
    lmray: { columns: columns ?? undefined, ...reading, bad_rows: "skip" },
  };
}
