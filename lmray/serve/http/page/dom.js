// Builds elements. Text is always inserted as text: the content security policy rejects HTML from strings.

const SVG_TAGS = new Set(["svg", "g", "line", "polyline", "circle", "text", "path"]);

const flatten = (children) => children.flat(Infinity).filter((child) => child || child === 0);

/** `h("a.button", {href, onclick}, ...children)`; the attributes are optional. Falsy children are left out. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  if (classes.length) node.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else if (value !== false && value != null) node.setAttribute(name, value === true ? "" : value);
  }
  node.append(...flatten(children));
  return node;
}

/** Focuses the element of `node` with this `data-key`; false if there is none. */
export function focusKey(node, key) {
  const found = key && [...node.querySelectorAll("[data-key]")].find((element) => element.dataset.key === key);
  if (found) found.focus();
  return Boolean(found);
}

/** Replaces the children of `node`. The focus moves to the new element with the same `data-key`, else to the page. */
export function fill(node, ...children) {
  const focused = node.contains(document.activeElement) && document.activeElement !== node && document.activeElement;
  node.replaceChildren(...flatten(children));
  if (focused && !focusKey(node, focused.dataset.key)) document.getElementById("view").focus({ preventScroll: true });
  return node;
}

/** A function that fills `node` with `render(value)`, unless `value` is unchanged: polling keeps selected text. */
export function fillOnChange(node, render) {
  let previous;
  return (value) => {
    const current = JSON.stringify(value);
    if (current !== previous) fill(node, render(value));
    previous = current;
  };
}

export function announce(text) {
  document.getElementById("announcement").textContent = text;
}

export function heading(title, subtitle, ...actions) {
  document.title = `${title} · lmray console`;
  const titles = h("div", h("h1", { dir: "auto" }, title), subtitle && h("p.quiet", subtitle));
  return h("header.heading", titles, h("div.actions", actions));
}

export function waiting(text, detail) {
  return h("div.state", { role: "status" }, h("span.spinner"), h("h2", text), detail && h("p.quiet", detail));
}

export function empty(title, detail, action) {
  return h("div.state", h("h2", title), h("p.quiet", detail), action);
}

export function failure(title, message, retry) {
  const again = retry && h("button", { type: "button", onclick: retry }, "Try again");
  return h("div.notice.bad", { role: "alert" }, h("strong", title), h("p.text", message), again);
}

/** A button that runs `action` once at a time, and shows its error in `errors`. */
export function actionButton(selector, label, action, errors, key = label) {
  const button = h(selector, { type: "button", "data-key": key }, label);
  button.addEventListener("click", async () => {
    if (button.ariaDisabled === "true") return;
    button.ariaDisabled = "true";  // unlike `disabled`, it keeps the focus
    fill(errors);
    try {
      await action();
    } catch (error) {
      if (error.name !== "AbortError") fill(errors, failure("That did not work", error.message));
    }
    button.ariaDisabled = null;
  });
  return button;
}

export function field(label, control, help) {
  return h("div.field", h("label", h("span", label), control), help && h("small.quiet", help));
}

/** `options`: pairs of value and label. */
export function select(options, selected, attributes) {
  return h("select", attributes, options.map(([value, label]) => new Option(label, value, false, value === selected)));
}

export function table(head, rows, selector = "table") {
  const header = h("thead", h("tr", head.map((cell) => cell?.tagName === "TH" ? cell : h("th", cell))));
  const body = rows.map((row) => h("tr", row.map((cell) => cell?.tagName === "TD" ? cell : h("td", cell))));
  return h("div.scroll", h(selector, header, h("tbody", body)));
}

/** `items`: triples of label, value and note. */
export function figures(...items) {
  const figure = ([label, value, note]) => h("div", h("dt", label), h("dd", h("b", value), note && h("small", note)));
  return h("dl.figures", items.filter(Boolean).map(figure));
}

/** `items`: pairs of label and address. The one at the page's address is marked as current. */
export function tabs(label, items, current = location.hash) {
  const link = ([text, href]) => h("a", { href, "data-key": href, "aria-current": href === current && "page" }, text);
  return h("nav.tabs", { "aria-label": label }, items.map(link));
}

export function badge(text, tone = "neutral") {
  return h(`span.badge.${tone}`, text);
}

/** A block of code with a button that copies it. */
export function code(text, label) {
  const block = h("pre", { tabindex: 0, "aria-label": label }, text);
  async function copy({ target }) {
    try {
      await navigator.clipboard.writeText(text);
      target.textContent = "Copied";
    } catch {  // a page on plain HTTP has no clipboard
      getSelection().selectAllChildren(block);
      target.textContent = "Press Ctrl+C";
    }
    announce(target.textContent);
  }
  return h("div.code", h("button.small", { type: "button", onclick: copy }, "Copy"), block);
}

/** `text`, with what stands between backticks as code. */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", part) : part));
