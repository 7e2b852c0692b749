// A job's held-out rows, and a model's answer as it streams in.

import { complete, get } from "./api.js";
import { fill, h } from "./dom.js";

/** `{rows: [{where, messages, tools, expected}], num_rows, columns: {prompt, context, system}}`. */
export function getHeldOut(job, signal) {
  return get(`api/jobs/${job}/held-out`, signal);
}

/** The system prompt and the input of the first held-out row of `job`; empty if there is none. */
export async function getSample(job, signal) {
  const messages = (job && (await getHeldOut(job, signal)).rows[0]?.messages) || [];
  const find = (role) => messages.findLast((message) => message.role === role)?.content ?? "";
  return { system: find("system"), input: find("user") };
}

/** `sample` for the model `name`: without its system prompt, unless each request to that model must bring one. The
 * gateway supplies a recorded system message, which may differ from version to version. */
export async function fitSample(sample, name, signal) {
  if (!sample.system) return sample;
  // A version that cannot be served has no card, and its first request shows why.
  const { call } = await get(`../v1/models/${encodeURIComponent(name)}`, signal).catch(() => ({}));
  const needsOwn = !call || call.request.messages?.[0].content === "<SYSTEM MESSAGE>";
  return needsOwn ? sample : { ...sample, system: "" };
}

export function toMessages(system, ...turns) {
  return [...(system ? [{ role: "system", content: system }] : []), ...turns];
}

/** Shows `{text, isCut, error}` in `node`. */
export function showAnswer(node, { text, isCut, error }) {
  return fill(node,
    text?.trim() ? h("div.text", { dir: "auto" }, text) : !error && h("em.quiet", "An empty answer"),
    isCut && h("small.quiet", "… cut off"),
    error && h("p.text.problem", { role: "alert" }, error));
}

/** Streams the completion of `body` into `node`. Returns what `showAnswer` takes, and never throws. */
export async function streamAnswer(node, body, signal) {
  const live = h("div.text.typing", { dir: "auto" });
  let answer;
  fill(node, live);
  try {
    answer = await complete(body, (text) => { live.textContent = text; }, signal);
  } catch (error) {
    answer = signal.aborted ? { text: live.textContent, isCut: true, isStopped: true } : { error: error.message };
  }
  showAnswer(node, answer);
  return answer;
}
