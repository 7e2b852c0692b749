// The console's frame: the API key, the navigation, and the view that the address after `#` selects.

import { get, hasKey, setKey } from "./api.js";
import { clusterView, endpointsView } from "./cluster.js";
import { columnsView } from "./columns.js";
import { empty, failure, field, fill, focusKey, h, heading, waiting } from "./dom.js";
import { jobView } from "./job.js";
import { jobsView } from "./jobs.js";
import { modelsView } from "./models.js";
import { preflightView } from "./preflight.js";
import { compareView, runsView, runView } from "./runs.js";
import { registryView } from "./store.js";
import { sweepsView } from "./sweep.js";
import { uploadView } from "./upload.js";

/** A view is `async (context) => children`; `context` has `path` (the rest of the address), `session` and `signal`. */
const SECTIONS = {
  new: { label: "New model", needs: "can_train", view: newModelView },
  jobs: { label: "Jobs", needs: "can_train", view: (context) => (context.path[0] ? jobView : jobsView)(context) },
  models: { label: "Your models", needs: "can_train", view: modelsView },
  runs: { label: "Runs", needs: "can_browse", view: listOrRun("runs") },
  compare: { needs: "can_browse", view: compareView },
  sweeps: { label: "Sweeps", needs: "can_browse", view: sweepsView },
  pipelines: { label: "Pipelines", needs: "can_browse", view: listOrRun("pipelines") },
  registry: { label: "Model registry", needs: "can_browse", view: registryView },
  cluster: { label: "Cluster", needs: "can_operate", view: clusterView },
  endpoints: { label: "Endpoints", needs: "can_operate", view: endpointsView },
};
const GROUPS = { can_train: "Fine-tuning", can_browse: "Everything in the store", can_operate: "Operations" };
const WAIT_MS = 250;
const main = document.getElementById("view");
let session = null, current = null;

function listOrRun(list) {
  return (context) => (context.path[0] ? runView : runsView)(context, list);
}

function newModelView(context) {
  const [file, step] = context.path;
  return (!file ? uploadView : step === "check" ? preflightView : columnsView)(context);
}

function changeKey(key) {
  setKey(key);
  session = null;
  route();
}

function keyView(problem) {
  const input = h("input", { type: "password", autocomplete: "off", required: true, pattern: "\\s*[!-~]+\\s*" });
  function onsubmit(event) {
    event.preventDefault();
    changeKey(input.value.trim());
  }
  input.dataset.key = "start";
  return h("form.card.stack.narrow", { onsubmit },
    heading("Sign in", "This page needs an API key. Open the address that `lmray ui` printed, or ask for a key."),
    problem && failure("This key was not accepted", problem),
    field("API key", input, "It is kept in this tab only, until you close it."),
    h("div.actions", h("button.primary", "Continue")));
}

function renderFrame(name) {
  const link = ([key, { label }]) => h("a", { href: `#/${key}`, "aria-current": key === name && "page" }, label);
  const groups = Object.entries(GROUPS).filter(([needs]) => session?.[needs]).map(([needs, title]) => [
    h("p", title), Object.entries(SECTIONS).filter(([, section]) => section.label && section.needs === needs).map(link),
  ]);
  fill(document.getElementById("navigation"), groups);
  fill(document.getElementById("account"),
    session?.has_models !== false && h("a", { href: "../" }, "Chat page"),
    session?.key && [
      h("p.quiet", session.team ? `${session.key}, team ${session.team}` : `${session.key}, admin`),
      h("button.small", { type: "button", onclick: () => changeKey(null) }, "Sign out"),
    ]);
}

async function renderView(signal) {
  session ??= await get("api/session", signal);
  const [given, ...path] = location.hash.split("/").slice(1).map(decodeURIComponent);
  const name = given || Object.keys(SECTIONS).find((key) => session[SECTIONS[key].needs]) || "new";
  const section = Object.hasOwn(SECTIONS, name) && SECTIONS[name];
  renderFrame(name);
  if (!section) return empty("There is no such page", "Choose one in the menu.");
  if (session[section.needs]) return section.view({ path, session, signal });
  return section.needs === "can_train"
    ? empty("This key may not fine-tune", "It needs `lmray keys create --training`, or `training: true` in its file.")
    : empty("This page needs an admin key", "It shows the work of all teams.");
}

async function route() {
  current?.abort();
  const { signal } = current = new AbortController(), focused = document.activeElement?.dataset.key;
  const timer = setTimeout(() => signal.aborted || fill(main, waiting("Loading…")), WAIT_MS);
  let children;
  try {
    children = await renderView(signal);
  } catch (error) {
    if (error.status === 401) session = null;
    if (!session) renderFrame();
    children = error.status === 401
      ? keyView(hasKey() && error.message)
      : failure("This page could not be loaded", error.message, route);
  }
  clearTimeout(timer);
  if (signal.aborted) return;
  fill(main, h("div.page", session?.notice && h("p.notice.warn", session.notice), children));
  main.scrollTop = 0;
  if (!focusKey(main, "start") && !focusKey(main, focused)) main.focus();
}

/** `lmray ui` puts its key into the fragment, which no request carries. It must not stay in the address bar. */
function visit() {
  const key = /^#key=(\w+)$/.exec(location.hash)?.[1];
  if (!key) return route();
  history.replaceState(null, "", location.pathname);
  return changeKey(key);
}

document.getElementById("skip").addEventListener("click", () => main.focus());
addEventListener("hashchange", visit);
// A file that misses the drop zone must not replace the page.
for (const name of ["dragover", "drop"]) {
  addEventListener(name, (event) => event.dataTransfer.types.includes("Files") && event.preventDefault());
}
visit();
