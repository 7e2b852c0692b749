// The last step: a version of a model answers a file of new rows, or leaves the console for another tool.

import { getHeldOut, toMessages } from "./answers.js";
import { complete, download, get, load, save, upload } from "./api.js";
import { readerFields, toOption } from "./columns.js";
import { actionButton, announce, failure, field, fill, h, select, table, waiting } from "./dom.js";
import { count } from "./format.js";
import { SUFFIXES } from "./upload.js";

const CONCURRENCY = 8, MAX_TOKENS = 1024, NUM_SHOWN = 5, RETRY_MS = 2000;
const ROLES = { prompt: "Input", context: "Extra input", system: "System prompt" };

const toQuery = (values) => new URLSearchParams(
  Object.entries(values).flatMap(([name, value]) => [value].flat().filter(Boolean).map((one) => [name, one])));

/** Each role's columns: those that the version was `trained` on, if the file has them, and else a guess. */
function guessColumns({ columns, guess }, trained = {}) {
  const found = Object.fromEntries(
    Object.entries(trained).filter(([, names]) => [names].flat().every((name) => columns.includes(name))));
  return found.prompt ? found : { prompt: [guess.prompt].flat().find((name) => columns.includes(name)) ?? columns[0] };
}

/** `{text, note}`. A row that the model refuses gets a note; any other failure stops the work, which can go on. */
async function answerRow(model, { messages, problem }, system, signal) {
  if (problem) return { text: "", note: problem };
  const body = { model, messages: messages[0].role === "system" ? messages : toMessages(system, ...messages) };
  for (let limit = { max_tokens: MAX_TOKENS };;) {
    try {
      const { text, isCut } = await complete({ ...body, ...limit }, () => {}, signal);
      return { text, note: isCut ? "the answer is cut off" : "" };
    } catch (error) {
      if (error.status === 400 && limit) limit = null;  // the context has less room than that
      else if (error.status === 400) return { text: "", note: error.message };
      else if (error.status === 429) await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      else throw error;
    }
  }
}

function results({ file, reading, columns, answers }, prompts, errors, signal) {
  const numNotes = answers.filter(({ note }) => note).length, added = { Answer: answers.map(({ text }) => text) };
  if (numNotes) added.Note = answers.map(({ note }) => note);
  const button = (format, label, suffix = format) => actionButton("button", label, () => download(
    `api/files/${file.id}/answers?${toQuery({ ...reading, ...columns, format })}`,
    `${file.filename.replace(/\.\w+$/, "")}-answers.${suffix}`, { method: "POST", json: added, signal }), errors);
  const textSuffix = /\.tsv$/i.test(file.filename) ? "tsv" : "csv";  // the file keeps its delimiter
  const cell = (text) => h("div.text.clamp", { dir: "auto" }, text);
  const rows = answers.slice(0, NUM_SHOWN).map(({ text, note }, index) =>
    [cell(prompts[index].messages?.at(-1).content), cell(text || note)]);
  return [
    h("p", `${count(answers.length, "row")} done.`, numNotes > 0 && ` See the column Note for ${numNotes} of them.`),
    table(["Input", "Answer"], rows),
    h("div.actions", button("xlsx", "Download as Excel"),
      button("csv", `Download as ${textSuffix.toUpperCase()}`, textSuffix)),
  ];
}

/** The answers so far stay in the tab, so that a reload or a failure loses none. */
export function answerFilePanel({ name: model, number, job }, { system }, signal) {
  const key = `apply.${model}`, choices = h("div.stack"), output = h("div.stack"), errors = h("div");
  let state = load(key);
  function change(changes) {
    state = save(key, { ...state, ...changes, answers: [] });
    fill(output);
  }
  async function run() {
    const own = state, query = toQuery({ ...own.reading, ...own.columns });
    const { prompts } = await get(`api/files/${own.file.id}/prompts?${query}`, signal);
    const left = [...prompts.keys()].filter((index) => !own.answers[index]);
    const progress = h("progress", { max: prompts.length, value: prompts.length - left.length, "aria-label": "Rows" });
    async function work() {
      while (left.length && own === state) {
        const index = left.shift();
        own.answers[index] = await answerRow(model, prompts[index], system, signal);
        progress.value += 1;
        if (own === state) save(key, own);
      }
    }
    fill(output, progress, h("p.quiet", "Keep this tab open."));
    const failed = (await Promise.allSettled(Array.from({ length: CONCURRENCY }, work))).find(({ reason }) => reason);
    if (failed) throw failed.reason;
    if (own !== state) return;
    fill(output, results(own, prompts, errors, signal));
    announce("The rows are answered");
  }
  async function showChoices() {
    fill(choices, waiting("Reading the file…"));
    const query = toQuery({ ...state.reading, to_answer: true });
    const preview = await get(`api/files/${state.file.id}/preview?${query}`, signal);
    const fields = readerFields(state.file, preview, state.reading, (changes) => {
      change({ reading: { ...state.reading, ...changes }, columns: null });
      showChoices().catch(showError);
    });
    if (preview.error) return fill(choices, h("div.fields", fields), failure("It cannot be read", preview.error));
    const proposed = guessColumns(preview, job ? (await getHeldOut(job, signal)).columns : {});
    const guessed = proposed.prompt;
    state.columns ??= proposed;
    const roleField = ([role, label]) => {
      const names = new Set(role === "prompt" ? [...preview.columns, toOption(guessed)] : ["", ...preview.columns]);
      const toColumns = (option) => option === toOption(guessed) ? guessed : option;
      const onchange = ({ target }) => change({ columns: { ...state.columns, [role]: toColumns(target.value) } });
      const options = [...names].map((name) => [name, name || "None"]);
      return field(label, select(options, toOption(state.columns[role]), { onchange }));
    };
    fill(choices, h("p", { dir: "auto" }, [state.file.filename, ...preview.notes].join(" · ")),
      h("div.fields", Object.entries(ROLES).map(roleField), fields),
      h("div.actions", actionButton("button.primary", `Answer ${count(preview.num_rows, "row")}`, run, errors)));
  }
  function showError(error) {
    fill(choices, failure("The file could not be read", error.message));
  }
  async function add(file) {
    fill(choices, waiting(`Uploading ${file.name}…`));
    change({ file: await upload(file, () => {}, signal), reading: {}, columns: null });
    await showChoices();
  }
  const onchange = ({ target }) => target.files.length && add(target.files[0]).catch(showError);
  if (state) showChoices().catch(showError);
  return h("section.stack.tight", h("h2", `Answer a file with version ${number}`),
    field("A table of new rows", h("input", { type: "file", accept: SUFFIXES.join(), onchange }),
      "You get it back with a column of answers."),
    choices, errors, output);
}

export function exportPanel({ name: model, number }, label, { session, signal }) {
  const errors = h("div"), status = h("div");
  const button = (format, text) => actionButton("button", text, async () => {
    fill(status, waiting("Exporting…"));
    const path = `api/models/export?${toQuery({ model, format })}`;
    await download(path, `${label}-${number}-${format}.zip`, { signal }).finally(() => fill(status));
  }, errors);
  return h("section.stack.tight", h("h2", `Export version ${number}`),
    h("p.quiet", "PEFT is for transformers and vLLM, GGUF for llama.cpp and Ollama. An adapter needs its base model."),
    h("div.actions", button("peft", "PEFT adapter"), button("gguf-lora", "GGUF adapter"),
      session.key === null && button("gguf", "Whole model as GGUF")),
    status, errors);
}
