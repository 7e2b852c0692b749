// Requests to the endpoint, and the state that this tab keeps across reloads. All addresses are relative to the page.
// The chat page has this file and dom.js inline, so they import nothing.

const KEY = "lmray.key";
const PREFIX = "lmray.console.";
const UNREACHABLE = "The endpoint does not respond. It may have been stopped.";

export class ApiError extends Error {
  /** An error response; `text` is its body, in OpenAI's format or not. Status 0: there was no response. */
  constructor(status, text) {
    let error = {};
    try { error = JSON.parse(text).error ?? {}; } catch { /* not OpenAI's format: shown as it is */ }
    super(error.message ?? (status ? `HTTP ${status} ${text.slice(0, 300)}` : text));
    this.status = status;
    this.code = error.code ?? error.type;
  }
}

export function load(name) {
  return JSON.parse(sessionStorage.getItem(PREFIX + name));
}

export function save(name, value) {
  try { sessionStorage.setItem(PREFIX + name, JSON.stringify(value)); } catch { /* full: a reload asks again */ }
  return value;
}

/** Switches to `key` (null: none), and forgets what was loaded with the previous one. */
export function setKey(key) {
  sessionStorage.clear();
  if (key) sessionStorage.setItem(KEY, key);
}

export function hasKey() {
  return sessionStorage.getItem(KEY) !== null;
}

function authorization() {
  return hasKey() ? { Authorization: `Bearer ${sessionStorage.getItem(KEY)}` } : {};
}

/** Throws ApiError for any failure but an abort. */
export async function request(path, { json, ...options } = {}) {
  const headers = { ...authorization(), ...(json && { "Content-Type": "application/json" }) };
  let response;
  try {
    response = await fetch(path, { ...options, headers, body: json && JSON.stringify(json), cache: "no-store" });
  } catch (error) {
    throw error.name === "AbortError" ? error : new ApiError(0, UNREACHABLE);
  }
  if (!response.ok) throw new ApiError(response.status, await response.text());
  return response;
}

export async function get(path, signal) {
  return (await request(path, { signal })).json();
}

export async function post(path, json, signal) {
  return (await request(path, { method: "POST", json, signal })).json();
}

/** The items of one of OpenAI's lists, newest first; a page is fetched when it is reached. */
export async function* paginate(path, signal, query = {}) {
  for (let after = {};;) {
    const page = await get(`${path}?${new URLSearchParams({ ...query, limit: 100, ...after })}`, signal);
    yield* page.data;
    if (!page.has_more) return;
    after = { after: page.data.at(-1).id };
  }
}

/** Up to `limit` items of `paginate`, as an array. */
export async function list(path, signal, { limit = Infinity, ...query } = {}) {
  const items = [];
  for await (const item of paginate(path, signal, query)) if (items.push(item) >= limit) break;
  return items;
}

/** Uploads a training file; `onProgress` gets the fraction sent, which `fetch` does not report. */
export function upload(file, onProgress, signal) {
  return new Promise((resolve, reject) => {
    const xhr = new XMLHttpRequest(), form = new FormData();
    form.append("purpose", "fine-tune");
    form.append("file", file);
    xhr.open("POST", "../v1/files");
    for (const [name, value] of Object.entries(authorization())) xhr.setRequestHeader(name, value);
    xhr.upload.onprogress = ({ loaded, total }) => onProgress(loaded / total);
    xhr.onload = () => xhr.status === 200
      ? resolve(JSON.parse(xhr.responseText))
      : reject(new ApiError(xhr.status, xhr.responseText));
    xhr.onerror = () => reject(new ApiError(0, "The upload was interrupted. Nothing was stored."));
    xhr.onabort = () => reject(signal.reason);
    signal.addEventListener("abort", () => xhr.abort());
    xhr.send(form);
  });
}

/** Saves the response to a request as the file `name`. A plain link could not carry the key. */
export async function download(path, name, options) {
  const href = URL.createObjectURL(await (await request(path, options)).blob());
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** The server-sent events of a POST, decoded. Throws ApiError for an error event, or if they end before `[DONE]`. */
export async function* events(path, json, signal) {
  const response = await request(path, { method: "POST", json: { ...json, stream: true }, signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", isDone = false;;) {
    const { value, done } = await reader.read();
    if (done && isDone) return;
    if (done) throw new ApiError(0, "The connection closed before the end of the response.");
    const lines = (rest + value).split(/\r?\n/);
    rest = lines.pop();
    for (const data of lines.filter((line) => line.startsWith("data:")).map((line) => line.slice(5).trim())) {
      if ((isDone ||= data === "[DONE]")) break;
      const event = JSON.parse(data);
      if (event.error) throw new ApiError(0, data);
      yield event;
    }
  }
}

/** Streams a greedy chat completion: `onText` gets the text so far. Returns `{text, isCut}`. */
export async function complete(body, onText, signal) {
  const result = { text: "", isCut: false };
  for await (const { choices: [choice] } of events("../v1/chat/completions", { temperature: 0, ...body }, signal)) {
    result.text += choice?.delta.content ?? "";
    for (const call of choice?.delta.tool_calls ?? []) {
      result.text += (call.function.name ? `${call.function.name} ` : "") + (call.function.arguments ?? "");
    }
    result.isCut ||= choice?.finish_reason === "length";
    onText(result.text);
  }
  return result;
}

/** Calls `step` every `ms` until it returns false or `signal` aborts. `onError` gets each failure, and null after a
 *  success; polling continues, so the page recovers when a restarted endpoint is back. */
export async function poll(step, { ms, signal, onError }) {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, ms));
    if (signal.aborted) return;
    if (document.hidden) continue;
    try {
      const result = await step();
      onError(null);
      if (result === false) return;
    } catch (error) {
      if (!signal.aborted) onError(error);
    }
  }
}
