// For operators: the jobs with their logs and the cluster's resources; the endpoints, usage and the audit log.

import { get, poll, post } from "./api.js";
import {
  actionButton, badge, code, empty, failure, figures, fill, fillOnChange, h, heading, table, withCode,
} from "./dom.js";
import { count, duration, metric, ownerName, when } from "./format.js";
import { connectionNotice } from "./jobs.js";
import { runAddress, stateBadge } from "./runs.js";

const POLL_MS = 4000;
const section = (title, head, rows) => rows.length > 0 && h("section.stack.tight", h("h2", title), table(head, rows));
const isActive = (job) => ["pending", "running"].includes(job.status);
const isEndpoint = (job) => job.kind === "serve";
const logAddress = (job) => `#/cluster/${[job.id, job.record].filter(Boolean).map(encodeURIComponent).join("/")}`;

function outsideLink(address, label) {
  return /^https?:\/\//.test(address ?? "") && h("a.button", { href: address, rel: "noreferrer" }, label);
}

/** `render(value, refresh)` of what `read` returns, kept up to date. */
async function live(read, render, signal, ms = POLL_MS) {
  const body = h("div.stack"), [notice, onError] = connectionNotice();
  const show = fillOnChange(body, (value) => render(value, refresh));
  async function refresh() {
    show(await read());
  }
  await refresh();
  poll(refresh, { ms, signal, onError });
  return [notice, body];
}

/** What the job does or waits for, or why it ended. */
function describeJob(job) {
  if (job.error) return h("details", h("summary", job.error.split("\n").at(-1)), h("pre", job.error));
  if (job.why) return withCode(`The job ${job.why}`);
  if (!job.doing || job.status === "succeeded") return "–";
  if (isEndpoint(job)) return job.doing;
  return `${job.doing} ${count(job.step)} of ${job.steps === null ? "?" : count(job.steps)}`;
}

function describeGpus({ gpus, borrowed_gpus: borrowed }) {
  return `holds ${count(gpus, "GPU")}${borrowed > 0 ? `, ${count(borrowed)} borrowed` : ""}`;
}

function jobRow(job, button) {
  const list = { sweep: "sweeps", pipeline: "pipelines" }[job.kind];
  const address = isEndpoint(job) ? isActive(job) && "#/endpoints" : job.kind !== "-" && runAddress(job.name, list);
  const canStop = isActive(job) && job.is_submitted && !/^(ftjob-|batch_)/.test(job.id);
  return [
    h("td.nowrap", address ? h("a", { href: address }, job.name) : job.name, h("p", h("code.quiet", job.id))),
    [isEndpoint(job) ? "endpoint" : job.kind, job.needs && h("p", h("small.quiet", job.needs)),
      job.lmray_version && h("p", h("small.quiet", `lmray ${job.lmray_version}`))],
    [stateBadge(job.state), job.gpus > 0 && h("p", h("small.quiet", describeGpus(job)))],
    h("td.nowrap", when(job.started_at), job.owner && h("p", h("small.quiet", `by ${ownerName(job.owner)}`))),
    ...(isActive(job) ? [] : [h("td.nowrap", { title: `until ${when(job.ended_at)}` },
      duration(job.ended_at - job.started_at))]),
    h("td.text", describeJob(job), job.left_s > 0 && h("small.quiet", ` · ${duration(job.left_s)} left`)),
    h("td.end.nowrap", h("a", { href: logAddress(job), "aria-label": `Log of ${job.id}` }, "Log"), " ",
      canStop && button(job, "stop", isEndpoint(job) ? "Take offline" : "Stop"),
      job.can_resume && button(job, "resume", "Resume")),
  ];
}

function gpuPanel({ serving, training, borrowed, idle }) {
  const isKnown = borrowed !== null;
  return h("section.stack.tight", h("h2", `${count(serving + training + (borrowed ?? 0) + idle, "GPU")} by use`),
    figures(
      ["Serving", count(serving), "the endpoints' replicas"],
      ["Training", count(training), "and all other jobs"],
      ["Borrowed", isKnown ? count(borrowed) : "–",
        isKnown ? "extra trials and workers, which give way" : "unknown, and counted as training"],
      ["Idle", count(idle), "reserved by nothing"]));
}

function clusterPanel(cluster, button) {
  const active = cluster.jobs.filter(isActive), ended = cluster.jobs.filter((job) => !isActive(job)).reverse();
  const awaitsResume = (job) => job.state === "lost" && job.can_resume;
  const activeHead = ["Job", "Kind", "State", "Started", "Now", ""];
  const endedHead = ["Job", "Kind", "State", "Started", "Took", "Why", ""];
  const rows = (jobs) => jobs.map((job) => jobRow(job, (...action) => cluster.dashboard && button(...action)));
  const teamRows = cluster.team_jobs.map((job) => [
    h("code", job.id), job.team, badge(job.paused ? "paused" : job.status), job.why ? `The job ${job.why}` : "–",
    h("td.end", job.kind !== "batch" && button(job, ...(job.paused ? ["resume", "Resume"] : ["pause", "Stop"])), " ",
      button(job, "cancel", "Cancel")),
  ]);
  const resources = cluster.resources.filter(({ name }) => name !== "GPU" || !cluster.gpu_use);
  return [
    cluster.error && failure("The cluster does not respond; these are the store's jobs", cluster.error),
    cluster.gpu_use && gpuPanel(cluster.gpu_use),
    cluster.dashboard && figures(
      ...resources.map(({ name, total, used }) => used === null
        ? [`${name}s`, count(total), "in all"] : [`${name}s free`, `${count(total - used)} of ${count(total)}`]),
      ["Nodes", count(cluster.num_nodes)],
      ["Waiting", count(active.filter((job) => job.state === "waiting").length)]),
    h("div.actions", outsideLink(cluster.dashboard, "Ray's dashboard"), outsideLink(cluster.grafana, "Grafana")),
    cluster.num_unread > 0 && h("p.quiet", `Looking for lost jobs among ${count(cluster.num_unread)} older ones…`),
    section("Lost, and not resumed yet", endedHead, rows(ended.filter(awaitsResume))),
    section("Endpoints, which run until they are stopped", activeHead, rows(active.filter(isEndpoint))),
    section("Running and waiting", activeHead, rows(active.filter((job) => !isEndpoint(job))))
      || empty("No job is running", "Jobs appear here however they were started."),
    section("The teams' unfinished jobs", ["Job", "Team", "State", "Now", ""], teamRows),
    section("Ended", endedHead, rows(ended.filter((job) => !awaitsResume(job)))),
    cluster.num_older > 0
      && h("p.quiet", h("code", "lmray jobs list --all"), ` has ${count(cluster.num_older)} older ones.`),
  ];
}

async function logView([id, record], signal) {
  const address = `api/cluster/jobs/${encodeURIComponent(id)}/log?${new URLSearchParams(record ? { record } : {})}`;
  const body = h("div.stack"), errors = h("div");
  async function refresh() {
    const { log, source, is_cut: isCut } = await get(address, signal);
    if (log === null) return fill(body, empty("No log", "The job has printed nothing yet, or its log was removed."));
    const origin = source === "store" ? "The store's copy." : "From the cluster.";
    const rest = isCut && [" This is its end; ", h("code", `lmray jobs logs ${id}`), " has more."];
    return fill(body, h("p.quiet", origin, rest), code(log, "The job's log"));
  }
  await refresh();
  const back = h("a.button", { href: "#/cluster" }, "All jobs");
  return [heading(id, "The job's log", actionButton("button", "Refresh", refresh, errors), back), errors, body];
}

export async function clusterView({ path, signal }) {
  if (path[0]) return logView(path, signal);
  const errors = h("div");
  const render = (cluster, refresh) => clusterPanel(cluster, (job, action, label) => {
    async function act() {
      if (action === "cancel" && !confirm(`Cancel ${job.id}? It cannot be resumed afterwards.`)) return;
      if (action === "stop" && isEndpoint(job) && !confirm(`Take ${job.name} offline? Its clients fail.`)) return;
      await post(`api/cluster/jobs/${encodeURIComponent(job.id)}/${action}`, undefined, signal);
      await refresh();
    }
    return actionButton("button.small", label, act, errors, `${action} ${job.id}`);
  });
  async function read() {  // without the times that change with every poll
    const cluster = await get("api/cluster", signal);
    return { ...cluster, jobs: cluster.jobs.map(({ seconds, ...job }) => job) };
  }
  const subtitle = "A job resumes from its last checkpoint, an endpoint as it was last updated.";
  return [heading("Cluster", subtitle), errors, await live(read, render, signal)];
}

/** A row for each model and adapter; one without a model for an endpoint that is still starting. */
function endpointRows({ name, status, url, phase, models, adapters }) {
  const first = () =>
    [[name, url && h("p", h("code.quiet", url))], badge(status, status === "running" ? "good" : "warn")];
  const version = (served) => (served.version ? h("code", served.version) : "–");
  const rows = [
    ...Object.entries(models).map(([model, served]) => [...first(), model, version(served),
      h("td.nowrap", `${served.replicas} (${served.min_replicas} to ${served.max_replicas})`),
      served.phase ?? "–", h("td.text", served.message)]),
    ...Object.entries(adapters).map(([adapter, served]) =>
      [...first(), adapter, version(served), "shared", "–", h("td.text", served.message)]),
  ];
  const isPhaseShown = !phase || Object.values(models).some((served) => served.phase);
  return rows.length && isPhaseShown ? rows : [[...first(), "–", "–", "–", phase ?? "–", ""], ...rows];
}

function ownEndpoint({ load, latency, adapters, canaries }) {
  const figure = ([name, value]) => `${name} ${Number.isInteger(value) ? value : metric(value)}`;
  const side = ({ version, ...stats }) =>
    [h("code", version), h("p.quiet", Object.entries(stats).map(figure).join(", "))];
  return [
    h("h2", "This endpoint"),
    figures(["Replicas", count(load.replicas)], ["Requests", count(load.running), `${count(load.waiting)} waiting`],
      ...Object.entries(latency).map(([name, seconds]) => [name, `${metric(seconds)} s`, "mean, at this gateway"])),
    section("Adapters", ["Name", "Base model", "Version", ""], adapters.map((one) =>
      [one.name, one.model, h("code", one.version ?? "–"), one.refused ?? (one.pinned ? "pinned" : "")])),
    section("Canaries", ["Name", "Current", "Canary", "Rolled back"], canaries.map((one) =>
      [one.name, side(one.current), side(one.canary), one.taken_back ?? "no"])),
  ];
}

function historyPanel({ usage, audit }) {
  const numbers = ["requests", "errors", "prompt_tokens", "completion_tokens", "training_tokens"];
  return [
    section("Usage in the last 30 days",
      ["Endpoint", "Team", "Requests", "Errors", "Prompt tokens", "Completion tokens", "Training tokens"],
      usage.map((row) => [row.endpoint, row.team, ...numbers.map((name) => count(row[name]))])),
    section("Latest entries of the audit log", ["Time", "Who", "What", "Target"], audit.map((entry) =>
      [h("td.nowrap", when(Date.parse(entry.time) / 1000)), entry.actor, entry.action, h("code", entry.target)])),
  ];
}

export async function endpointsView({ session, signal }) {
  const render = ({ data, error }) => [
    error && failure("The cluster's endpoints cannot be listed", error),
    section("What is served", ["Endpoint", "State", "Model", "Version", "Replicas", "Phase", ""],
      data.flatMap(endpointRows)),
    !error && !data.length && empty("No endpoints are running",
      ["Write one with ", h("code", "lmray new serve"), ", and start it with ", h("code", "lmray submit"), "."]),
  ];
  const parts = await Promise.all([
    live(() => get("api/endpoints", signal), render, signal),
    session.has_models && live(() => get("api/endpoint", signal), ownEndpoint, signal),
    live(() => get("api/history", signal), historyPanel, signal, 15 * POLL_MS),
  ]);
  return [heading("Endpoints", "Canaries and load are in each endpoint's own console."), parts];
}
