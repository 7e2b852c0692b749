// A job's Chat tab: each message goes to the base model and to the tuned one.

import { getSample, showAnswer, streamAnswer, toMessages } from "./answers.js";
import { load, save } from "./api.js";
import { field, fill, h } from "./dom.js";

const MAX_TOKENS = 256;

/** The conversation as the model on `side` had it. A turn that it did not answer is left out. */
function history(turns, side) {
  return turns.filter(({ answers }) => answers[side].text).flatMap(({ input, answers }) => [
    { role: "user", content: input }, { role: "assistant", content: answers[side].text },
  ]);
}

export async function chatTab(job, { signal }) {
  const key = `chat.${job.id}`, models = [job.model, job.fine_tuned_model], sample = await getSample(job.id, signal);
  const state = load(key) ?? { system: sample.system, turns: [] }, log = h("div.turns", { role: "log", tabindex: 0 });
  const send = h("button.primary", "Send");
  let running = null;

  function addTurn(input) {
    const cells = models.map(() => h("div.answer"));
    log.querySelector(".state")?.remove();
    log.append(h("p.text.said", { dir: "auto" }, input), ...cells);
    log.scrollTop = log.scrollHeight;
    return cells;
  }
  function showTurns() {
    const onclick = () => { message.value = sample.input; form.requestSubmit(); message.focus(); };
    fill(log, h("div.state", h("p.quiet", "Write something like the inputs in your file. Both models answer."),
      sample.input && h("button", { type: "button", onclick }, "Try a held-out row")));
    for (const { input, answers } of state.turns) {
      addTurn(input).forEach((cell, side) => showAnswer(cell, answers[side]));
    }
  }
  async function onsubmit(event) {
    event.preventDefault();
    const input = message.value.trim();
    if (running) return running.abort();
    if (!input) return;
    const cells = addTurn(input), stop = AbortSignal.any([signal, (running = new AbortController()).signal]);
    const { turns } = state;  // a new conversation may begin meanwhile
    message.value = "";
    send.textContent = "Stop";
    const answers = await Promise.all(models.map((model, side) => {
      const messages = toMessages(state.system, ...history(turns, side), { role: "user", content: input });
      return streamAnswer(cells[side], { model, messages, max_tokens: MAX_TOKENS }, stop);
    }));
    turns.push({ input, answers });
    save(key, state);
    running = null;
    send.textContent = "Send";
    log.scrollTop = log.scrollHeight;
  }
  function onkeydown(event) {
    if (event.key === "Escape") running?.abort();
    if (event.key !== "Enter" || event.shiftKey || event.isComposing || event.keyCode === 229) return;  // 229: an IME's
    event.preventDefault();
    if (!running) form.requestSubmit();
  }
  function reset() {
    running?.abort();
    save(key, Object.assign(state, { turns: [] }));
    showTurns();
  }
  const placeholder = "Write a message. Enter sends it, Shift+Enter adds a line.";
  const message = h("textarea", { rows: 1, dir: "auto", "aria-label": "Message", placeholder, onkeydown });
  const form = h("form.composer", { onsubmit }, message, send,
    h("button", { type: "button", onclick: reset }, "New conversation"));
  const oninput = ({ target }) => save(key, Object.assign(state, { system: target.value }));
  showTurns();
  return [
    h("section.card.chat", h("div.sides", h("h2", "Base model"), h("h2", "Tuned model")), log, form),
    h("details", h("summary", state.system ? "System prompt (set)" : "System prompt"),
      field("Sent before the conversation", h("textarea", { rows: 3, dir: "auto", oninput }, state.system))),
  ];
}
