// The team's fine-tuning jobs, and the words for a job's state.

import { list, poll } from "./api.js";
import { badge, empty, fillOnChange, h, heading, table } from "./dom.js";
import { shortName, when } from "./format.js";

export const JOBS = "../v1/fine_tuning/jobs";
const MAX_JOBS = 200;
const STATES = {
  validating_files: ["Checking", "busy"],
  queued: ["Waiting", "busy"],
  running: ["Training", "busy"],
  succeeded: ["Finished", "good"],
  failed: ["Failed", "bad"],
  cancelled: ["Canceled", "neutral"],
};

export const isFinished = (job) => ["succeeded", "failed", "cancelled"].includes(job.status);
export const isPaused = (job) => job.lmray.paused;
export const jobName = (job) => job.user_provided_suffix ?? job.id;

export function jobBadge(job) {
  return isPaused(job) ? badge("Stopped", "warn") : badge(...STATES[job.status]);
}

/** A place for the failures of `poll`, and its `onError`. */
export function connectionNotice() {
  const node = h("div");
  const show = fillOnChange(node, (message) => message && h("div.notice.warn", { role: "alert" },
    h("strong", "This page is out of date."), ` ${message} Trying again…`));
  return [node, (error) => show(error?.message ?? null)];
}

function jobsTable(jobs) {
  if (!jobs.length) {
    const start = h("a.button.primary", { href: "#/new" }, "Add a file");
    return empty("No jobs yet", "A job trains a model on a file of your examples.", start);
  }
  const rows = jobs.map((job) => [
    h("a", { href: `#/jobs/${job.id}`, "data-key": job.id }, jobName(job)),
    shortName(job.model),
    [jobBadge(job), !isFinished(job) && job.lmray.step > 0 && ` step ${job.lmray.step} of ${job.lmray.total_steps}`],
    when(job.created_at),
  ]);
  const more = jobs.length === MAX_JOBS && h("p.quiet", `These are the latest ${MAX_JOBS}.`);
  return [table(["Model", "Base model", "State", "Created"], rows), more];
}

export async function jobsView({ signal }) {
  const body = h("div.stack"), show = fillOnChange(body, jobsTable), [notice, onError] = connectionNotice();
  const refresh = async () => show(await list(JOBS, signal, { limit: MAX_JOBS }));
  await refresh();
  poll(refresh, { ms: 4000, signal, onError });
  const add = h("a.button", { href: "#/new" }, "New model");
  return [heading("Jobs", "Training continues when you close this page.", add), notice, body];
}
