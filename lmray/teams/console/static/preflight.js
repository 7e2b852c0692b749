// Step 3 of a new model: the base model, what `lmray check` finds, and the start.

import { get, load, post, save } from "./api.js";
import { failure, field, figures, fill, h, heading, select, waiting } from "./dom.js";
import { getFile, getNextModel, loadDraft, setNextModel, steps, toRequest, updateDraft } from "./draft.js";
import { bytes, count, duration } from "./format.js";

const NAME_PATTERN = "[\\w.\\-]{1,64}";

function deriveName(filename) {
  const stem = filename.normalize("NFKD").replace(/\p{M}|\.[^.]*$/gu, "");
  return stem.replace(/[^\w.-]+/g, "-").replace(/^[-._]+|[-._]+$/g, "").slice(0, 64) || "my-model";
}

function summary({ rows, seconds, memory, steps: numSteps }) {
  const [low, likely, high] = seconds;
  return figures(
    ["Training on", count(rows.trained, "row"), `in up to ${count(numSteps, "step")}`],
    ["Held out", count(rows.held_out, "row"), "never trained on, to test the result"],
    ["Time", `about ${duration(likely)}`, `${duration(low)} to ${duration(high)}, plus the start`],
    ["Memory", bytes(memory.needed), memory.available && `of ${bytes(memory.available)}`]);
}

function problems({ rows, bad_rows: badRows, unused_columns: unused, warnings }) {
  const dropped = Object.entries(rows.dropped), total = dropped.reduce((sum, [, number]) => sum + number, 0);
  const items = (lines) => h("ul", lines.map((line) => h("li.text", { dir: "auto" }, line)));
  return [
    total > 0
      ? h("div.notice.warn",
        h("strong", `${count(total, "row")} of ${count(rows.read)} will be left out`), " ",
        `(${dropped.map(([reason, number]) => `${count(number)} ${reason}`).join(", ")})`, items(badRows))
      : h("div.notice.good", h("strong", "No bad rows."), ` All ${count(rows.read)} can be used.`),
    warnings.length > 0 && h("div.notice.warn", h("strong", "Worth a look"), items(warnings)),
    unused.length > 0 && h("p.quiet", `Columns that the model does not see: ${unused.join(", ")}`),
  ];
}

function lossMask({ examples }) {
  const span = ({ text, supervised }) => h(supervised ? "mark" : "span", text);
  return examples.length > 0 && h("section.stack.tight",
    h("h2", "What the model learns"),
    h("p.quiet", "Your rows as the model sees them. It learns to write the ", h("mark", "highlighted"),
      " text and only reads the rest (the loss mask)."),
    h("div.examples", examples.map((spans) => h("pre", spans.map(span)))));
}

function findings(result) {
  const plan = h("details", h("summary", "The full plan, as lmray check prints it"), h("pre", result.lines.join("\n")));
  return [summary(result), problems(result), lossMask(result), plan];
}

/** Runs the preflight into `node` whenever its request changes. `onResult` is told whether the job can start. */
function makeChecker(id, node, onResult, signal) {
  let running = null;
  return async function check() {
    running?.abort();
    const mine = AbortSignal.any([signal, (running = new AbortController()).signal]);
    const body = toRequest(id, { ...loadDraft(id), name: undefined }), key = `preflight.${JSON.stringify(body)}`;
    onResult(false);
    fill(node, waiting("Checking every row…", "Time and memory are estimated too. Nothing is trained yet."));
    try {
      const result = load(key) ?? await post("api/preflight", body, mine);
      if (result.error) return fill(node, failure("This cannot be trained yet", result.error, check));
      fill(node, findings(save(key, result)));
      onResult(true);
    } catch (error) {
      if (!mine.aborted) fill(node, failure("The check did not finish", error.message, check));
    }
  };
}

export async function preflightView({ path: [id], session, signal }) {
  const [file, { data: models }] = await Promise.all([getFile(id, signal), get("api/models", signal)]);
  const bases = session.base_models, chosen = { name: deriveName(file.filename), ...loadDraft(id), ...getNextModel() };
  const draft = updateDraft(id, { ...chosen, base: bases.includes(chosen.base) ? chosen.base : bases[0] });
  const result = h("div.stack"), errors = h("div"), nameHelp = h("span"), start = h("button.primary", "Start training");
  const check = makeChecker(id, result, (isReady) => { start.ariaDisabled = String(!isReady); }, signal);

  function change(changes) {
    const { base, name } = updateDraft(id, changes);
    const exists = models.some((model) => model.base === base && model.suffix === name);
    nameHelp.textContent = exists ? "Becomes a new version of this model." : "Letters, digits and hyphens.";
  }
  async function onsubmit(event) {
    event.preventDefault();
    if (start.ariaDisabled === "true") return;
    start.ariaDisabled = "true";
    try {
      location.hash = `#/jobs/${(await post("../v1/fine_tuning/jobs", toRequest(id, loadDraft(id)))).id}`;
    } catch (error) {
      fill(errors, failure("The job was not started", error.message));
      start.ariaDisabled = "false";
    }
  }
  const base = select(bases.map((name) => [name, name]), draft.base, {
    onchange: ({ target }) => { change({ base: target.value }); check(); },
  });
  const name = h("input", {
    value: draft.name, required: true, pattern: NAME_PATTERN, title: "Up to 64 of A-Z, a-z, 0-9, - . and _",
    oninput: ({ target }) => change({ name: target.value }),
  });
  const epochs = h("input", {
    type: "number", min: 1, max: 50, step: 1, placeholder: "Automatic", value: draft.epochs,
    onchange: ({ target }) => { if (target.reportValidity()) { change({ epochs: target.valueAsNumber }); check(); } },
  });
  setNextModel(null);
  change({});
  check();
  return [
    heading("New model", file.filename),
    steps(2, file.id),
    h("form.card.launch", { onsubmit },
      field("Base model", base, "Larger ones learn more, and are slower."),
      field("Name", name, nameHelp),
      field("Epochs", epochs, "Passes over the rows."),
      start),
    errors,
    result,
  ];
}
