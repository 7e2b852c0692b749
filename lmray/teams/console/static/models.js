// The team's models: their versions, promotion and rollback, and how to call them.

import { fitSample, getSample, streamAnswer, toMessages } from "./answers.js";
import { get, post, request } from "./api.js";
import { answerFilePanel, exportPanel } from "./apply.js";
import { actionButton, announce, badge, empty, fill, h, heading, table } from "./dom.js";
import { setNextModel } from "./draft.js";
import { metric, shortName, when } from "./format.js";
import { snippet } from "./snippet.js";

const MAX_SAMPLE_CHARS = 300;

const modelName = (model) => model.suffix || "Unnamed";
const findVersion = (model, name) => model.versions.find((version) => version.name === name);

async function getModel(id, signal) {
  return (await get("api/models", signal)).data.find((model) => model.id === id);
}

// Each job has its own validation rows, so a lower loss than production's need not mean a better model.
function lossCell(version, live) {
  const loss = metric(version.metrics["eval.loss"]);
  if (!live || version === live || version.metrics["eval.loss"] === undefined) return loss;
  const digest = version.score_digests["eval.loss"];
  if (digest && digest === live.score_digests["eval.loss"]) return loss;
  const note = digest && live.score_digests["eval.loss"] ? "(other rows)" : "(maybe other rows)";
  return [loss, " ", h("span.quiet", note)];
}

function versionsTable(model, shown, change, errors) {
  const rows = model.versions.toReversed().map((version) => {
    const label = `Version ${version.number}`, isShown = version.name === shown;
    const promote = () => change("promote", version.name);
    const remove = () => confirm(`Delete ${label} and its run for good?`) && change("delete", version.name);
    return [
      [version.job && !isShown ? h("a", { href: `#/jobs/${version.job}` }, label) : label, isShown && " (this job)"],
      h("code.quiet", version.name.split(":").at(-1)),
      when(version.created),
      lossCell(version, findVersion(model, model.production)),
      h("td.end", version.name === model.production
        ? badge("In production", "good")
        : [actionButton("button.small.danger", "Delete", remove, errors, `delete ${version.name}`), " ",
          actionButton(isShown ? "button.small.primary" : "button.small", "Promote", promote, errors, version.name)]),
    ];
  });
  return table(["Version", "Id", "Trained", "Validation loss", ""], rows);
}

function status(model, change, errors) {
  const live = findVersion(model, model.production), previous = findVersion(model, model.previous);
  const rollBack = () => change("rollback", model.name);
  return h(live ? "div.notice.good.row" : "div.notice.row",
    live
      ? h("p", h("strong", `Version ${live.number} is in production`), " as ", h("code", model.name))
      : h("p", h("strong", "No version is in production."),
        " Promote one to get a name that your code can keep when you train new versions."),
    previous && actionButton("button", `Roll back to version ${previous.number}`, rollBack, errors, "rollback"));
}

function askForm(name, sample, signal) {
  const answer = h("div.answer", { "aria-live": "polite" });
  const input = h("input", { value: sample.input, required: true, dir: "auto", "aria-label": "Input" });
  let running = null;
  function onsubmit(event) {
    event.preventDefault();
    running?.abort();
    const messages = toMessages(sample.system, { role: "user", content: input.value }), node = h("div");
    const stop = AbortSignal.any([signal, (running = new AbortController()).signal]);
    fill(answer, node);
    streamAnswer(node, { model: name, messages, max_tokens: 256 }, stop);
  }
  const form = h("form.composer", { onsubmit }, input, h("button", "Ask"));
  return h("section.stack.tight", h("h2", "Try it"), form, answer);
}

/** Posts a promotion. A refused version is promoted only if the user overrules the verdict; else this throws. */
export async function postPromotion(path, json, signal) {
  try {
    return await post(path, json, signal);
  } catch (error) {
    const question = `${error.message}\n\nPromote it all the same? The audit log records that you overruled this.`;
    if (error.code !== "promotion_refused" || !confirm(question)) throw error;
    return post(`${path}?force=true`, json, signal);
  }
}

/** The versions of the model `id`, and how to use it. `shown`: the name of the version whose job is open. */
export async function modelPanel(id, { session, signal }, shown) {
  const node = h("div.stack"), errors = h("div"), first = await getModel(id, signal);
  if (!first) return empty("This model has no versions", "They may have been removed from the model registry.");
  const sample = await getSample((findVersion(first, shown) ?? first.versions.at(-1)).job, signal);
  if (!sample.input || sample.input.length > MAX_SAMPLE_CHARS || sample.input.includes("\n")) sample.input = "Hello";

  async function change(action, name) {
    if (action === "delete") {
      await request(`../v1/models/${encodeURIComponent(name)}`, { method: "DELETE", signal });
      announce("The version is deleted");
      return location.assign("#/models");
    }
    const send = action === "promote" ? postPromotion : post;
    const model = await send(`api/models/${action}`, { model: name }, signal);
    announce(`Version ${findVersion(model, model.production).number} is in production`);
    await show(model);
    fill(errors, ...(model.scores ? [h("div.notice", model.scores.text)] : []),
      ...(model.warnings ?? []).map((warning) => h("div.notice.warn", warning)));
  }
  async function show(model) {
    const name = model.production ? model.name : shown ?? model.versions.at(-1).name;
    const version = findVersion(model, shown ?? model.production) ?? model.versions.at(-1);
    const asked = await fitSample(sample, name, signal), applied = await fitSample(sample, version.name, signal);
    const messages = toMessages(asked.system, { role: "user", content: asked.input });
    return fill(node, status(model, change, errors), errors, versionsTable(model, shown, change, errors),
      askForm(name, asked, signal), snippet(name, messages, session.key !== null),
      answerFilePanel(version, applied, signal),
      exportPanel(version, modelName(model), { session, signal }));
  }
  return show(first);
}

async function modelView(context) {
  const model = await getModel(context.path[0], context.signal);
  if (!model) return empty("There is no such model", "Choose one under Your models.");
  const retrain = h("a.button", { href: "#/new", onclick: () => setNextModel(model) }, "Train a new version");
  return [heading(modelName(model), shortName(model.base), retrain), await modelPanel(model.id, context)];
}

export async function modelsView(context) {
  if (context.path[0]) return modelView(context);
  const { data: models } = await get("api/models", context.signal);
  const rows = models.map((model) => [
    h("a", { href: `#/models/${model.id}` }, modelName(model)),
    shortName(model.base),
    model.versions.length,
    model.production ? badge(`Version ${findVersion(model, model.production).number}`, "good") : badge("None"),
    when(model.versions.at(-1).created),
  ]);
  return [
    heading("Your models", "Jobs with the same name and base model are versions of one model."),
    rows.length
      ? table(["Model", "Base model", "Versions", "In production", "Last trained"], rows)
      : empty("No models yet", "A model appears here when its job has finished.",
        h("a.button.primary", { href: "#/new" }, "Add a file")),
  ];
}
