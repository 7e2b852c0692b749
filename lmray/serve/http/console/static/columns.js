// Step 2 of a new model: the file's first rows, and which column is what.

import { get } from "./api.js";
import { badge, failure, field, fill, h, heading, select, table, waiting } from "./dom.js";
import { getFile, loadDraft, steps, updateDraft } from "./draft.js";
import { count } from "./format.js";

const ROLES = {
  prompt: ["Input", "What the model is given."],
  completion: ["Answer", "What it should learn to write."],
  context: ["Extra input", "Optional. Follows the input."],
  system: ["System prompt", "Optional. Precedes the input."],
};
const METHODS = [["dpo", "Chosen and rejected answers (DPO)"], ["supervised", "Chosen answers only"]];

function findProblem(columns) {
  const used = Object.values(columns);
  if (!columns.prompt || !columns.completion) return "Choose a column for the input and one for the answer.";
  return new Set(used).size < used.length ? "A column can have only one role." : null;
}

function rowsTable(preview, columns) {
  const roles = preview.columns.map((name) => Object.keys(columns).find((role) => columns[role] === name));
  const style = (index) => roles[index] === "completion" ? ".learned" : roles[index] || !columns.prompt ? "" : ".quiet";
  const head = preview.columns.map((name, index) => h("th", h("span", { dir: "auto" }, name), " ",
    roles[index] ? badge(ROLES[roles[index]][0], roles[index] === "completion" ? "good" : "busy")
      : columns.prompt && badge("Not used")));
  const cell = (text, index) => h(`td${style(index)}`, h("div.text.clamp", { dir: "auto" }, text));
  return table(head, preview.rows.map((row) => row.map(cell)), "table.rows");
}

function columnsForm(file, preview, sheetField) {
  const draft = loadDraft(file.id), rows = h("div"), errors = h("div");
  const isFixed = preview.format !== null && !preview.guess.prompt;  // conversations or pairs
  const columns = { ...(draft.columns ?? preview.guess) };
  let method = preview.format === "preference" ? draft.method ?? "dpo" : "supervised";
  // A known format has more than these four roles, such as earlier turns; it is left to the server unless changed.
  const isKnown = () => preview.format && Object.keys(ROLES).every((role) => columns[role] === preview.guess[role]);
  const store = () => updateDraft(file.id, { columns: isKnown() ? null : columns, method });
  const roleField = ([role, [label, help]]) => {
    function onchange({ target }) {
      if (target.value) columns[role] = target.value;
      else delete columns[role];
      store();
      fill(errors);
      fill(rows, rowsTable(preview, columns));
    }
    const options = [["", "None"], ...preview.columns.map((name) => [name, name])];
    return field(label, select(options, columns[role] ?? "", { onchange }), help);
  };
  function onsubmit(event) {
    event.preventDefault();
    const problem = !isFixed && findProblem(columns);
    if (problem) return fill(errors, failure("The columns are not complete", problem));
    store();
    location.hash = `#/new/${file.id}/check`;
  }
  const methods = select(METHODS, method, { onchange: ({ target }) => { method = target.value; store(); } });
  const total = `${preview.is_counted ? "" : "more than "}${count(preview.num_rows, "row")}`;
  return h("form.stack", { onsubmit },
    h("section.card.stack",
      isFixed && h("p", "The format ", h("strong", preview.format), " was recognized: there are no columns to choose."),
      h("div.fields", sheetField, !isFixed && Object.entries(ROLES).map(roleField),
        preview.format === "preference" && field("Learn from", methods)),
      errors,
      h("div.actions", h("button.primary", "Confirm the columns"))),
    h("h2", preview.rows.length < preview.num_rows ? `The first ${preview.rows.length} of ${total}` : `All ${total}`),
    fill(rows, rowsTable(preview, columns)));
}

export async function columnsView({ path: [id], signal }) {
  const file = await getFile(id, signal), body = h("div.stack");
  async function show() {
    const { sheet } = loadDraft(id), query = sheet ? `?${new URLSearchParams({ sheet })}` : "";
    fill(body, waiting("Reading the file…"));
    try {
      const preview = await get(`api/files/${file.id}/preview${query}`, signal);
      const onchange = ({ target }) => { updateDraft(id, { sheet: target.value, columns: null }); show(); };
      const sheets = select(preview.sheets.map((name) => [name, name]), sheet ?? preview.sheets[0], { onchange });
      const sheetField = preview.sheets.length > 1 && field("Sheet", sheets, "Only this one is read.");
      const back = h("a", { href: "#/new" }, "Add another file");
      fill(body, preview.error
        ? [h("div.actions", sheetField), failure("This file cannot be read", preview.error), back]
        : columnsForm(file, preview, sheetField));
    } catch (error) {
      fill(body, failure("The file could not be read", error.message, show));
    }
  }
  show();
  return [heading("New model", file.filename), steps(1, file.id), body];
}
