// Step 1 of a new model: upload a file, or take an earlier one.

import { list, request, upload } from "./api.js";
import { actionButton, failure, fill, h, heading, table } from "./dom.js";
import { getNextModel, setNextModel, steps } from "./draft.js";
import { bytes, when } from "./format.js";

export const SUFFIXES = [".csv", ".tsv", ".xlsx", ".jsonl", ".json", ".parquet"];
const EXAMPLE = [
  ["Where is my parcel? It was due on Monday.", "shipping"],
  ["I was charged twice for one order.", "billing"],
];
const ICON = "M12 16V4m0 0L7.5 8.5M12 4l4.5 4.5M4 15v3a2 2 0 0 0 2 2h12a2 2 0 0 0 2-2v-3";

function findProblem(files, maxBytes) {
  if (files.length !== 1) return "Add one file at a time.";
  const [{ name, size }] = files;
  if (!SUFFIXES.some((suffix) => name.toLowerCase().endsWith(suffix))) {
    return `${name} is not a table that can be read. Save it as .xlsx, .csv or .jsonl.`;
  }
  if (size > maxBytes) return `${name} has ${bytes(size)}; this endpoint takes files of up to ${bytes(maxBytes)}.`;
  return size ? null : `${name} is empty.`;
}

function dropZone({ session, signal }) {
  const status = h("div");
  let isBusy = false;
  async function send(files) {
    if (isBusy || !files.length) return;
    const problem = findProblem(files, session.max_file_bytes), progress = h("progress", { "aria-label": "Upload" });
    if (problem) return fill(status, failure("This file cannot be used", problem));
    fill(status, h("div.card.stack", h("p", `Uploading ${files[0].name}…`), progress));
    isBusy = true;
    try {
      location.hash = `#/new/${(await upload(files[0], (done) => { progress.value = done; }, signal)).id}`;
    } catch (error) {
      fill(status, failure("The file was not uploaded", error.message));
    }
    isBusy = false;
  }
  function onchange({ target }) {
    send([...target.files]);
    target.value = "";  // so that the same file can be chosen again
  }
  const zone = h("label.drop", {
    ondragover: () => zone.classList.add("over"),
    ondragleave: () => zone.classList.remove("over"),
    ondrop: ({ dataTransfer }) => { zone.classList.remove("over"); send([...dataTransfer.files]); },
  },
    h("svg", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: ICON })),
    h("strong", "Drop a file here, or choose one"),
    h("span.quiet", `Excel, CSV or JSONL, up to ${bytes(session.max_file_bytes)}`),
    h("input.visually-hidden", { type: "file", accept: SUFFIXES.join(), onchange }));
  return h("div.stack", zone, status);
}

function earlierFiles(files) {
  const section = h("section.stack"), errors = h("div");
  function render() {
    const remove = (file) => async () => {
      if (!confirm(`Delete ${file.filename}? Models that were trained on it are kept.`)) return;
      await request(`../v1/files/${file.id}`, { method: "DELETE" });
      files = files.filter((other) => other !== file);
      render();
    };
    const rows = files.map((file) => [
      h("a", { href: `#/new/${file.id}`, dir: "auto" }, file.filename), bytes(file.bytes), when(file.created_at),
      h("td.end", actionButton("button.small", "Delete", remove(file), errors, file.id)),
    ]);
    const head = ["File", "Size", "Uploaded", ""];
    return fill(section, files.length > 0 && [h("h2", "Or use an earlier file"), errors, table(head, rows)]);
  }
  return render();
}

function nextVersionNotice() {
  const next = getNextModel(), onclick = () => { setNextModel(null); notice.remove(); };
  const notice = next && h("div.notice.row",
    h("p", "This will be a new version of ", h("strong", next.name), "."),
    h("button.small", { type: "button", onclick }, "Make a separate model"));
  return notice;
}

export async function uploadView(context) {
  const files = await list("../v1/files", context.signal, { purpose: "fine-tune" });
  return [
    heading("New model", "Teach a model your task with examples of what goes in and what should come out."),
    steps(0),
    nextVersionNotice(),
    h("div.two", dropZone(context), h("section.card.stack",
      h("h2", "What the file needs"),
      h("p.quiet", "A row of column names, then one example in each row. A hundred examples or more are a good start."),
      table(["message", "team"], EXAMPLE),
      h("p.quiet", "The names are up to you. JSONL files of chat messages work too."))),
    earlierFiles(files),
  ];
}
