// A job's Compare tab: the base model and the tuned one answer held-out rows, side by side.

import { getHeldOut, showAnswer, streamAnswer } from "./answers.js";
import { get, load, save } from "./api.js";
import { actionButton, badge, empty, figures, fill, h, table } from "./dom.js";
import { count } from "./format.js";
import { scoreTable } from "./report.js";

const ROWS_AT_A_TIME = 5;

const matches = (answer, row) => answer?.text?.trim() === row.expected.trim();

/** Enough tokens for an answer about twice as long as the expected one. */
function chooseMaxTokens(row) {
  return Math.min(512, 32 + Math.ceil(new TextEncoder().encode(row.expected).length / 2));
}

function inputCell({ messages, where }) {
  const earlier = messages.length > 1 ? `, after ${count(messages.length - 1, "earlier message")}` : "";
  return h("td", h("div.text", { dir: "auto" }, messages.at(-1)?.content), h("small.quiet", where + earlier));
}

function countMatches(rows, answers, models) {
  const done = rows.filter((_, index) => models.every((model) => answers[`${index} ${model}`]));
  const numSame = (model) => done.filter((row) => matches(answers[`${rows.indexOf(row)} ${model}`], row)).length;
  const [base, tuned] = models.map((model) => `${numSame(model)} of ${done.length}`);
  return figures(
    ["Exact matches, base", base, "of the rows below"],
    ["Exact matches, tuned", tuned, "other wording may be right too"]);
}

export async function compareTab(job, { signal }) {
  const [heldOut, { summary }] = await Promise.all([
    getHeldOut(job.id, signal), get(`api/jobs/${job.id}/summary`, signal)]);
  const { rows, num_rows: numRows } = heldOut, models = [job.model, job.fine_tuned_model];
  if (!rows.length) return empty("No held-out rows to ask", "Compare the two models in the Chat tab.");
  const key = `answers.${job.id}`, answers = load(key) ?? {};
  const top = h("div.stack"), footer = h("div.row"), errors = h("div");
  const grid = table(["Input", "Expected", "Base model", "Tuned model"], [], "table.comparison");
  const body = grid.querySelector("tbody");

  async function answer(index, model, cell) {
    const row = rows[index], request = { model, messages: row.messages, max_tokens: chooseMaxTokens(row) };
    const result = answers[`${index} ${model}`] ?? await streamAnswer(cell, { ...request, tools: row.tools }, signal);
    showAnswer(cell, result);
    if (matches(result, row)) cell.append(badge("Same as expected", "good"));
    if (!result.error && !result.isStopped) save(key, Object.assign(answers, { [`${index} ${model}`]: result }));
  }
  async function showMore(number = ROWS_AT_A_TIME) {
    const first = body.rows.length, added = rows.slice(first, first + number).map((row) => {
      const cells = models.map(() => h("td", h("span.quiet", "…")));
      body.append(h("tr", inputCell(row), h("td", h("div.text", { dir: "auto" }, row.expected)), cells));
      return cells;
    });
    for (const [offset, cells] of added.entries()) {
      if (signal.aborted) return;
      await Promise.all(models.map((model, side) => answer(first + offset, model, cells[side])));
      fill(top, countMatches(rows, answers, models));
    }
    fill(footer, h("p.quiet", `${body.rows.length} of ${count(numRows, "held-out row")}`), h("div.actions",
      body.rows.length < rows.length && actionButton("button", "Ask more rows", () => showMore(), errors),
      h("a.button.primary", { href: `#/jobs/${job.id}/use` }, "Promote and use")));
  }
  fill(top, countMatches(rows, answers, models));
  showMore(Math.max(ROWS_AT_A_TIME, Math.ceil(Object.keys(answers).length / models.length)));
  return [summary && scoreTable(summary.table), top, grid, errors, footer];
}
