// One fine-tuning job: its state and controls, and a tab for each thing to do with it.

import { get, poll, post } from "./api.js";
import { chatTab } from "./chat.js";
import { compareTab } from "./compare.js";
import { actionButton, announce, empty, failure, fill, fillOnChange, h, heading, tabs, waiting } from "./dom.js";
import { shortName, when } from "./format.js";
import { connectionNotice, isFinished, isPaused, jobBadge, jobName, JOBS } from "./jobs.js";
import { modelPanel } from "./models.js";
import { reportFrame, yamlBlock } from "./report.js";
import { trainingTab } from "./training.js";

const POLL_MS = 1500;
/** Address -> label and `async (job, context) => children`. They need the trained model. */
const RESULT_TABS = {
  compare: ["Compare", compareTab],
  chat: ["Chat", chatTab],
  use: ["Promote and use", (job, context) => modelPanel(job.lmray.artifact, context, job.fine_tuned_model)],
  report: ["Report", (job, { signal }) => reportFrame(`api/jobs/${job.id}/report`, signal)],
};

function controls(job, act, errors) {
  if (isFinished(job)) return null;
  const cancel = () => confirm("Cancel this job? It cannot be resumed afterwards.") && act("cancel");
  return [
    actionButton(isPaused(job) ? "button.primary" : "button", isPaused(job) ? "Resume" : "Stop",
      () => act(isPaused(job) ? "resume" : "pause"), errors, "pause"),
    actionButton("button.danger", "Cancel job", cancel, errors),
  ];
}

async function renderTab(name, job, context) {
  if (name === "yaml") return yamlBlock(`api/jobs/${job.id}/yaml`, context.signal);
  if (!Object.hasOwn(RESULT_TABS, name)) return empty("There is no such tab", "Choose one above.");
  if (job.status === "succeeded") return RESULT_TABS[name][1](job, context);
  return isFinished(job)
    ? empty("This job made no model", "The Training tab tells why.")
    : empty("The model is not trained yet", "This tab opens as soon as it is.");
}

export async function jobView(context) {
  const { path: [id, tab], signal } = context, address = `${JOBS}/${encodeURIComponent(id)}`;
  const top = h("div"), errors = h("div"), body = h("div.stack"), [notice, onError] = connectionNotice();
  let job = await get(address, signal), shownStatus = null, numActions = 0;
  const training = tab ? null : trainingTab(job.id, body, signal);

  async function act(action) {
    job = await post(`${address}/${action}`, undefined, signal);
    numActions += 1;
    await show();
  }
  const showHeading = fillOnChange(top, () => {
    const subtitle = `${shortName(job.model)} · ${when(job.created_at)}`;
    announce(jobBadge(job).textContent);
    return heading(jobName(job), subtitle, jobBadge(job), controls(job, act, errors));
  });
  async function loadTab() {
    fill(body, waiting("Loading…"));
    try {
      fill(body, await renderTab(tab, job, context));
    } catch (error) {
      fill(body, failure("This tab could not be loaded", error.message, loadTab));
    }
  }
  async function show() {
    showHeading([job.status, job.lmray.paused]);
    if (training) await training(job);
    else if (job.status !== shownStatus) loadTab();
    shownStatus = job.status;
  }
  async function refresh() {
    const before = numActions, latest = await get(address, signal);
    if (before === numActions) job = latest;  // otherwise it may be older than the action's response
    await show();
    return !isFinished(job);
  }

  await show();
  if (!isFinished(job)) poll(refresh, { ms: POLL_MS, signal, onError });
  const base = `#/jobs/${job.id}`;
  const results = Object.entries(RESULT_TABS).map(([key, [label]]) => [label, `${base}/${key}`]);
  return [top, tabs("Job", [["Training", base], ...results, ["YAML", `${base}/yaml`]]), notice, errors, body];
}
