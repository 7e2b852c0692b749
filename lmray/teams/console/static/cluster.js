// For operators: the queue and the cluster's resources; the endpoints, their usage, and the audit log.

import { get, poll, post } from "./api.js";
import { actionButton, badge, empty, failure, figures, fillOnChange, h, heading, table } from "./dom.js";
import { count, duration, metric, when } from "./format.js";
import { connectionNotice } from "./jobs.js";
import { runAddress, stateBadge } from "./runs.js";

const POLL_MS = 4000;
const section = (title, head, rows) => rows.length > 0 && h("section.stack.tight", h("h2", title), table(head, rows));
const isActive = (job) => ["pending", "running"].includes(job.status);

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

function jobRow(job, button) {
  const list = { sweep: "sweeps", pipeline: "pipelines" }[job.kind], hasRun = !["-", "serve"].includes(job.kind);
  const progress = job.doing && job.status !== "succeeded"
    && `${job.doing} ${count(job.step)} of ${job.steps === null ? "?" : count(job.steps)}`;
  const isTeams = /^(ftjob-|batch_)/.test(job.id), canResume = hasRun && ["stopped", "failed"].includes(job.status);
  return [
    [hasRun ? h("a", { href: runAddress(job.name, list) }, job.name) : job.name, " ", h("code.quiet", job.id)],
    stateBadge(job.state), job.owner ?? "–", job.needs ?? "–",
    h("td.text", job.why ? `The job ${job.why}` : progress || "–",
      job.left_s > 0 && h("small.quiet", ` · ${duration(job.left_s)} left`)),
    h("td.end", !isTeams && (isActive(job) ? job.is_submitted && button(job, "stop", "Stop")
      : canResume && button(job, "resume", "Resume"))),
  ];
}

function clusterPanel(cluster, button) {
  const active = cluster.jobs.filter(isActive), head = ["Job", "State", "Owner", "Needs", "Now", ""];
  const ended = cluster.jobs.filter((job) => !isActive(job)).reverse();
  const isLatest = (job) => job === cluster.jobs.findLast(({ name }) => name === job.name);
  const usable = (job, action, label) =>
    cluster.dashboard && (action !== "resume" || isLatest(job)) && button(job, action, label);
  const teamRows = cluster.team_jobs.map((job) => [
    h("code", job.id), job.team, badge(job.paused ? "paused" : job.status), job.why ? `The job ${job.why}` : "–",
    h("td.end", job.kind !== "batch" && button(job, ...(job.paused ? ["resume", "Resume"] : ["pause", "Stop"])), " ",
      button(job, "cancel", "Cancel")),
  ]);
  return [
    cluster.error && failure("The cluster does not respond; these are the store's jobs", cluster.error),
    cluster.dashboard && figures(
      ...cluster.resources.map(({ name, total, used }) => used === null
        ? [`${name}s`, count(total), "in all"] : [`${name}s free`, `${count(total - used)} of ${count(total)}`]),
      ["Nodes", count(cluster.num_nodes)],
      ["Waiting", count(active.filter((job) => job.state === "waiting").length)]),
    h("div.actions", outsideLink(cluster.dashboard, "Ray's dashboard"), outsideLink(cluster.grafana, "Grafana")),
    section("Running and waiting, in the queue's order", head, active.map((job) => jobRow(job, usable)))
      || empty("Nothing is running", "Jobs appear here however they were started."),
    section("The teams' unfinished jobs", ["Job", "Team", "State", "Now", ""], teamRows),
    section("Ended", head, ended.map((job) => jobRow(job, usable))),
    cluster.num_older > 0 && h("p.quiet", `\`lmray jobs list --all\` has ${count(cluster.num_older)} older ones.`),
  ];
}

export async function clusterView({ signal }) {
  const errors = h("div");
  const render = (cluster, refresh) => clusterPanel(cluster, (job, action, label) => {
    async function act() {
      if (action === "cancel" && !confirm(`Cancel ${job.id}? It cannot be resumed afterwards.`)) return;
      await post(`api/cluster/jobs/${encodeURIComponent(job.id)}/${action}`, undefined, signal);
      await refresh();
    }
    return actionButton("button.small", label, act, errors, `${action} ${job.id}`);
  });
  async function read() {  // without the times that change with every poll
    const cluster = await get("api/cluster", signal);
    return { ...cluster, jobs: cluster.jobs.map(({ seconds, ...job }) => job) };
  }
  const subtitle = "A stopped job resumes from its last checkpoint.";
  return [heading("Cluster", subtitle), errors, await live(read, render, signal)];
}

function replicaRows({ name, status, url, models }) {
  return Object.entries(models).map(([model, { replicas, min_replicas: low, max_replicas: high, message }]) => [
    [name, " ", h("code.quiet", url)], badge(status, status === "running" ? "good" : "warn"), model,
    `${replicas} (${low} to ${high})`, message,
  ]);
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
    section("Replicas", ["Endpoint", "State", "Model", "Replicas", ""], data.flatMap(replicaRows)),
  ];
  const parts = await Promise.all([
    live(() => get("api/endpoints", signal), render, signal),
    session.has_models && live(() => get("api/endpoint", signal), ownEndpoint, signal),
    live(() => get("api/history", signal), historyPanel, signal, 15 * POLL_MS),
  ]);
  return [heading("Endpoints", "Adapters, canaries and load are in each endpoint's own console."), parts];
}
