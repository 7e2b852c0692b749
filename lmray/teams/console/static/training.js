// A job's Training tab: its summary, and from its events the progress, the live loss curve and the log.

import { get, paginate } from "./api.js";
import { lossChart } from "./chart.js";
import { empty, failure, figures, fill, fillOnChange, h, waiting } from "./dom.js";
import { count, duration, metric } from "./format.js";
import { isFinished, isPaused, JOBS } from "./jobs.js";
import { runSummary } from "./report.js";

const WAITING = {
  validating_files: ["Checking the data…", "Then the model is loaded, and the curve starts here."],
  queued: ["Waiting to start…", "Training starts when the machine has capacity. You can close this page."],
  running: ["Loading the model…", "The curve starts with the first step."],
};

/** Pairs of step and `name`. Of a step that was repeated after a resume, the latest value counts. */
function series(events, name) {
  const points = events.filter(({ data }) => Number.isFinite(data?.[name])).map(({ data }) => [data.step, data[name]]);
  return [...new Map(points)].sort(([a], [b]) => a - b);
}

function outcome({ id, status, error, file, isStopped, summary }) {
  if (status === "failed") {
    const again = h("a.button", { href: `#/new/${file}` }, "Back to the file");
    return [failure("The job failed", error), h("div.actions", again)];
  }
  if (isStopped) return h("div.notice.warn", h("strong", "Stopped."), " Resume continues from the last checkpoint.");
  return status === "succeeded" && [h("div.notice.good.row",
    h("p", h("strong", "Your model is ready."), " See how it does on rows that it was not trained on."),
    h("a.button.primary", { href: `#/jobs/${id}/compare` }, "Compare with the base model")),
  runSummary(summary)];
}

function timeFigure(job) {
  if (isFinished(job)) return ["Took", duration(job.finished_at - job.created_at), "from its creation"];
  const isKnown = job.estimated_finish && !isPaused(job);
  return ["Time left", isKnown ? `about ${duration(job.estimated_finish - Date.now() / 1000)}` : "–"];
}

function describeWait({ status, lmray: { why } }) {
  return why ? [WAITING[status][0], `The job ${why}.`] : WAITING[status];
}

function progress({ job, train, validation }) {
  if (!train.length) {
    if (job.status === "cancelled") return empty("Canceled", "The job was canceled before its first step.");
    return !isFinished(job) && !isPaused(job) && waiting(...describeWait(job));
  }
  const step = train.at(-1)[0], total = job.lmray.total_steps ?? step;
  const best = validation.reduce((a, b) => (b[1] < a[1] ? b : a), validation[0]);
  const isEarly = job.status === "succeeded" && step < total;
  const bar = h("progress", { value: step, max: total, "aria-label": "Steps" });
  return [
    figures(
      ["Step", `${count(step)} of ${count(total)}`, isEarly ? "ended early: no longer improving" : bar],
      ["Training loss", metric(train.at(-1)[1]), `${metric(train[0][1])} at first`],
      ["Best validation loss", metric(best?.[1]), best ? `at step ${count(best[0])}` : "not measured yet"],
      timeFigure(job)),
    h("section.card.stack.tight",
      h("div.row", h("h2", "Loss"), h("p.legend",
        h("span.train", "Training rows"), h("span.validation", "Held-out rows (validation)"))),
      lossChart(train, validation, total),
      h("p.quiet", "Lower is better. If only the training loss falls, the model is memorizing its rows.")),
  ];
}

function logLine({ created_at: time, level, message }) {
  const clock = new Date(time * 1000).toLocaleTimeString("en-GB");
  return h(level === "info" ? "li" : "li.flagged", h("time", clock), h("span.text", message));
}

/** Fills `node`, and returns the function that brings it up to date with a job. */
export function trainingTab(id, node, signal) {
  const top = h("div.stack"), middle = h("div.stack"), log = h("ol.log"), events = new Map();
  const showOutcome = fillOnChange(top, outcome), showProgress = fillOnChange(middle, progress);
  fill(node, top, middle, h("details", h("summary", "Log"), log));
  return async (job) => {
    const fresh = [];
    for await (const event of paginate(`${JOBS}/${id}/events`, signal)) {
      if (events.has(event.id) && event.type === "metrics") break;  // steps may reach the store after later messages
      fresh.push(event);
    }
    for (const event of fresh.reverse().filter((one) => !events.has(one.id))) {
      events.set(event.id, event);
      if (event.type !== "metrics") log.append(logLine(event));
    }
    const all = [...events.values()], isStopped = isPaused(job);
    const { summary } = job.status === "succeeded" ? await get(`api/jobs/${id}/summary`, signal) : {};
    showOutcome({ id, status: job.status, error: job.error?.message, file: job.training_file, isStopped, summary });
    showProgress({ job, train: series(all, "train_loss"), validation: series(all, "valid_loss") });
  };
}
