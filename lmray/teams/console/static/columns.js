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
const QUOTINGS = [["", "Automatic"], ["csv", "They enclose cells (csv)"], ["none", "They are text (none)"]];
const ENCODINGS = [
  ["", "UTF-8"], ["cp1252", "Western European (cp1252)"], ["cp1250", "Central European (cp1250)"],
  ["cp1251", "Cyrillic (cp1251)"], ["cp1253", "Greek (cp1253)"], ["cp1254", "Turkish (cp1254)"],
  ["cp1255", "Hebrew (cp1255)"], ["cp1256", "Arabic (cp1256)"], ["cp874", "Thai (cp874)"],
  ["gb18030", "Simplified Chinese (gb18030)"], ["big5", "Traditional Chinese (big5)"], ["cp932", "Japanese (cp932)"],
  ["cp949", "Korean (cp949)"], ["mac_roman", "Western European on a Mac (mac_roman)"],
];
const METHODS = [["dpo", "Chosen and rejected answers (DPO)"], ["supervised", "Chosen answers only"]];

function findProblem(columns) {
  const used = Object.values(columns).flat();
  if (!columns.prompt || !columns.completion) return "Choose a column for the input and one for the answer.";
  if (Array.isArray(columns.prompt) && columns.context) return "An input of several columns takes no extra input.";
  return new Set(used).size < used.length ? "A column can have only one role." : null;
}

/** Whether `chosen`, which is a column, a nested field or a list of them, reads the column `name`. */
const reads = (chosen, name) => [chosen].flat().some((one) => `${one}.`.startsWith(`${name}.`));
/** The value of an option in the form. A list of columns is one option. */
export const toOption = (chosen) => [chosen ?? ""].flat().join(" + ");

function exampleNotice(turns) {
  return h("div.notice", h("strong", "An example, as it will be trained"),
    h("ul", turns.map(([role, text]) => h("li.text", { dir: "auto" }, `${role}: ${text}`))));
}

function rowsTable(preview, columns) {
  const roles = preview.columns.map((name) => Object.keys(columns).find((role) => reads(columns[role], name)));
  const style = (index) => roles[index] === "completion" ? ".learned" : roles[index] || !columns.prompt ? "" : ".quiet";
  const head = preview.columns.map((name, index) => h("th", h("span", { dir: "auto" }, name), " ",
    roles[index] ? badge(ROLES[roles[index]][0], roles[index] === "completion" ? "good" : "busy")
      : columns.prompt && badge("Not used")));
  const cell = (text, index) => h(`td${style(index)}`, h("div.text.clamp", { dir: "auto" }, text));
  return table(head, preview.rows.map((row) => row.map(cell)), "table.rows");
}

function columnsForm(file, preview, fields) {
  const draft = loadDraft(file.id), rows = h("div"), errors = h("div"), example = h("div");
  const isFixed = preview.format !== null && !preview.guess.prompt;  // conversations or pairs
  const columns = { ...(draft.columns ?? preview.guess) };
  let method = preview.format === "preference" ? draft.method ?? "dpo" : "supervised";
  // A known format has more than these four roles, such as earlier turns; it is left to the server unless changed.
  // So is a question with choices.
  const isGuess = () => Object.keys(ROLES).every((role) => toOption(columns[role]) === toOption(preview.guess[role]));
  const isKnown = () => (preview.format || preview.has_choices) && !preview.doubt && isGuess();
  const hasExample = () => isGuess() && preview.example.length > 0 && !(preview.has_choices && preview.doubt);
  const showExample = () => fill(example, hasExample() && exampleNotice(preview.example));
  const store = () => updateDraft(file.id, { columns: isKnown() ? null : columns, method });
  const roleField = ([role, [label, help]]) => {
    const guessed = toOption(preview.guess[role]);
    function onchange({ target }) {
      if (target.value) columns[role] = target.value === guessed ? preview.guess[role] : target.value;
      else delete columns[role];
      store();
      fill(errors);
      showExample();
      fill(rows, rowsTable(preview, columns));
    }
    const options = [...new Set(["", ...preview.columns, guessed])].map((name) => [name, name || "None"]);
    return field(label, select(options, toOption(columns[role]), { onchange }), help);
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
      h("div.fields", !isFixed && Object.entries(ROLES).map(roleField),
        preview.format === "preference" && field("Learn from", methods), fields),
      preview.notes.length > 0 && h("div.notice.warn", h("strong", "Not everything in the file is read"),
        h("ul", preview.notes.map((note) => h("li.text", { dir: "auto" }, note)))),
      (preview.doubt || preview.warning) && h("div.notice.warn", h("strong", "Check these columns"),
        h("p.text", { dir: "auto" }, preview.doubt || preview.warning)),
      showExample(),
      errors,
      h("div.actions", h("button.primary", "Confirm the columns"))),
    h("h2", preview.rows.length < preview.num_rows ? `The first ${preview.rows.length} of ${total}` : `All ${total}`),
    fill(rows, rowsTable(preview, columns)));
}

/** The choices of how the file is read. `change` is called with those that changed; undefined is automatic. */
export function readerFields(file, preview, reading, change) {
  const choose = (name) => ({ onchange: ({ target }) => change({ [name]: target.value || undefined }) });
  const sheets = select(preview.sheets.map((name) => [name, name]), reading.sheet ?? preview.sheets[0], {
    onchange: ({ target }) => change({ sheet: target.value, header_row: undefined }),
  });
  const headerRow = h("input", {
    type: "number", min: 1, step: 1, placeholder: "Automatic", value: reading.header_row,
    onchange: ({ target }) => target.reportValidity() && change({ header_row: target.valueAsNumber || undefined }),
  });
  return [
    preview.sheets.length > 1 && field("Sheet", sheets, "Only this one is read."),
    /\.(xlsx|[ct]sv)$/i.test(file.filename) && field("Header row", headerRow, "The row with the column names."),
    Boolean(reading.encoding || preview.error?.includes("is not UTF-8"))
      && field("Encoding", select(ENCODINGS, reading.encoding ?? "", choose("encoding")), "The one that reads right."),
    Boolean(reading.quoting || preview.error?.includes("`quoting: none`"))
      && field("Quotes", select(QUOTINGS, reading.quoting ?? "", choose("quoting")), "What they mean in this file."),
  ];
}

export async function columnsView({ path: [id], signal }) {
  const file = await getFile(id, signal), body = h("div.stack");
  async function show() {
    const { reading = {} } = loadDraft(id);
    const query = new URLSearchParams(Object.entries(reading).filter(([, value]) => value !== undefined));
    const change = (changes) => { updateDraft(id, { reading: { ...reading, ...changes }, columns: null }); show(); };
    fill(body, waiting("Reading the file…"));
    try {
      const preview = await get(`api/files/${file.id}/preview?${query}`, signal);
      const fields = readerFields(file, preview, reading, change), back = h("a", { href: "#/new" }, "Add another file");
      fill(body, preview.error
        ? [h("div.fields", fields), failure("This file cannot be read", preview.error), back]
        : columnsForm(file, preview, fields));
    } catch (error) {
      fill(body, failure("The file could not be read", error.message, show));
    }
  }
  show();
  return [heading("New model", file.filename), steps(1, file.id), body];
}
