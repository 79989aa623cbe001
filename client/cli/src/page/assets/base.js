// What all parts of the page use: requests, elements, and numbers as text.
// Text from the cluster only ever becomes a text node or an attribute's value.

export const $ = (id) => document.getElementById(id);

// The token stays in this tab. Without storage it lasts until the next reload.
let token = null;
try {
  token = sessionStorage.getItem("token");
} catch {
  /* storage is switched off */
}
export const hasToken = () => Boolean(token);
export function setToken(text) {
  token = text;
  try {
    if (text) sessionStorage.setItem("token", text);
    else sessionStorage.removeItem("token");
  } catch {
    /* storage is switched off */
  }
}

// Returns the JSON of a request. An error has the reply's `status`, or 0 without a reply.
export async function api(name, query = {}, { method = "GET", seconds = 70 } = {}) {
  let reply, body;
  try {
    reply = await fetch(`api/${name}?${new URLSearchParams(query)}`, {
      method,
      headers: { Authorization: `Bearer ${encodeURIComponent(token)}` },
      signal: AbortSignal.timeout(seconds * 1000),
    });
    body = await reply.json();
  } catch {
    throw Object.assign(new Error("The page's server doesn't answer."), { status: 0 });
  }
  if (!reply.ok) throw Object.assign(new Error(body.error), { status: reply.status });
  return body;
}

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "style") element.style.cssText = value;
    else if (value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter(Boolean));
  return element;
}
export const h = (tag, attributes = {}, ...children) =>
  fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

// Gives an element these children. It changes only what differs, so focus and selection stay.
// A child with another `data-key` is replaced, so that no click or key reaches the wrong file.
export function show(parent, ...children) {
  const wanted = children
    .flat(Infinity)
    .filter(Boolean)
    .map((child) => (typeof child === "string" ? new Text(child) : child));
  wanted.forEach((next, at) => {
    const old = parent.childNodes[at];
    if (!old) return parent.append(next);
    if (old.isEqualNode(next)) return;
    const isSame = old.nodeName === next.nodeName && old.dataset?.key === next.dataset?.key;
    if (!isSame || next instanceof Text) return old.replaceWith(next);
    for (const { name } of [...old.attributes]) {
      if (!next.hasAttribute(name)) old.removeAttribute(name);
    }
    for (const { name, value } of next.attributes) {
      if (name === "style") old.style.cssText = value;
      else old.setAttribute(name, value);
    }
    show(old, [...next.childNodes]);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

export const stat = (name, value, note, kind) =>
  h(
    "div",
    { class: kind },
    h("dt", {}, name),
    h("dd", { class: "value" }, value),
    h("dd", { class: "note" }, note),
  );

let toastTimer;
export function toast(text, isError = false) {
  show($("toast"), h("p", { class: isError ? "bad" : "good" }, sentence(text)));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => show($("toast")), isError ? 20000 : 6000);
}

// Runs a button's work, and shows its outcome. `disabled` would take the focus away.
export async function busy(button, work) {
  if (button.ariaBusy === "true") return;
  button.ariaBusy = "true";
  try {
    const outcome = await work();
    if (outcome) toast(outcome);
  } catch (error) {
    toast(error.message, true);
  }
  button.ariaBusy = null;
}

// Characters that can't be seen or told from a space, or that reorder the text. Also the marks
// that stand for them, so that two names never get the same text.
const UNSEEN = /(?! )[\p{Cc}\p{Cf}\p{Z}\p{Default_Ignorable_Code_Point}\u2800␣⟨]/gu;
const codeOf = (c) => `⟨U+${c.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}⟩`;

// Shows such characters as their codes, and spaces that a browser would drop as "␣".
export const reveal = (text) =>
  text.replace(UNSEEN, codeOf).replace(/^ +| +$| {2,}/g, (spaces) => "␣".repeat(spaces.length));
// The element for a name or a path that a user has chosen.
export const named = (text) => h("bdi", {}, reveal(text));

// A message, which may have names in it. One that begins with a path or a key gets no capital.
export const sentence = (text) =>
  reveal(text).replace(/^[a-z](?=[a-z]*( |$))/, (c) => c.toUpperCase());
export const number = (n) => n.toLocaleString("en-US");
export const count = (n, noun) => `${number(n)} ${noun}${n === 1 ? "" : "s"}`;
export const percent = (part, all) => `${Math.min(100, (100 * part) / (all || 1)).toFixed(2)}%`;

// A text with `commands` in it.
export const prose = (text) =>
  text.split(/`([a-z]+ [^`]*)`/).map((part, at) => (at % 2 ? h("code", {}, part) : part));

export function bytes(n) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const unit = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(n, 1)) / 10));
  const value = n / 1024 ** unit;
  return `${value.toFixed(unit > 0 && value < 9.95 ? 1 : 0)}\u00a0${units[unit]}`;
}

export function age(ms) {
  const s = Math.max(1, Math.round(ms / 1000));
  if (s < 120) return `${s}\u00a0s`;
  if (s < 7200) return `${Math.round(s / 60)}\u00a0min`;
  return s < 172800 ? `${Math.round(s / 3600)}\u00a0h` : `${Math.round(s / 86400)}\u00a0days`;
}

export function clock(ms, withSeconds = true) {
  const date = new Date(ms);
  const parts = [date.getHours(), date.getMinutes(), date.getSeconds()];
  return parts
    .slice(0, withSeconds ? 3 : 2)
    .map((n) => String(n).padStart(2, "0"))
    .join(":");
}
