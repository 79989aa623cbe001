// The file browser. It has one page of a directory at a time, however large that is.
// A directory is listed only when the user navigates, because a listing may send requests to S3.

import { $, age, api, bytes, h, percent, sentence, show, svg } from "./base.js";

// As in observe/watch/files.rs.
const PAGE_FILES = 50;
const ACTIONS = { dirty: ["flush"], s3: ["warm"], partly: ["warm", "evict"], cached: ["evict"] };
const ICONS = {
  directory: "M1.5 3.5h4.5l1.5 2h7v7.5h-13z",
  file: "M3.5 1.5h6l3.5 3.5v9.5h-9.5zM9.5 1.5v3.5h3.5",
};

let path = "/",
  rows = [],
  isFull = false;
// For each page up to the shown one, the name after which that page begins.
let afters = [""];
// The number of the last listing. The reply to an earlier one is dropped.
let listing = 0,
  hasFailed = false,
  isRefreshing = false;

export const linkTo = (to) => `#${new URLSearchParams({ path: to })}`;
const below = (name) => `${path === "/" ? "" : path}/${name}`;

function crumbs() {
  // The directories above a job are not for browsing.
  const names = path.match(/^\/\.ebb\/jobs\/[^/]+|\/[^/]+/g) ?? [];
  return [
    h("a", { href: linkTo("/") }, "All files"),
    names.map((name, at) => [
      h("span", { "aria-hidden": "true" }, "/"),
      h("a", { href: linkTo(names.slice(0, at + 1).join("")) }, h("bdi", {}, name.slice(1))),
    ]),
  ];
}

function row(file) {
  const isDirectory = file.kind === "directory",
    name = h("bdi", {}, file.name);
  const icon = svg(
    "svg",
    { viewBox: "0 0 16 16", "aria-hidden": "true" },
    svg("path", { d: ICONS[isDirectory ? "directory" : "file"] }),
  );
  const actions = file.size > 0 || file.state === "dirty" ? (ACTIONS[file.state] ?? []) : [];
  const button = (act) =>
    h(
      "button",
      {
        class: "plain",
        "data-act": act,
        "data-path": below(file.name),
        "aria-label": `${sentence(act)} ${file.name}`,
      },
      sentence(act),
    );
  const filled = `--filled:${percent(file.cached_bytes ?? 0, file.size)}`;
  return h(
    "tr",
    { class: isDirectory ? "directory" : "file" },
    h(
      "td",
      { class: "name" },
      isDirectory
        ? h("a", { href: linkTo(below(file.name)) }, icon, name)
        : h("span", {}, icon, name),
    ),
    h("td", { class: "number size" }, !isDirectory && bytes(file.size)),
    h(
      "td",
      { class: "number optional quiet" },
      !isDirectory && `${age(Date.now() - file.mtime_ns / 1e6)} ago`,
    ),
    h(
      "td",
      { class: "where" },
      !isDirectory && h("span", { class: `state ${file.state}`, style: filled }, file.state_text),
    ),
    h("td", { class: "actions" }, actions.map(button)),
  );
}

function draw() {
  show($("crumbs"), crumbs());
  show($("entries"), rows.map(row));
  for (const button of $("directory-actions").children) button.dataset.path = path;
  $("previous").ariaDisabled = String(afters.length < 2);
  $("next").ariaDisabled = String(!isFull);
}

async function list() {
  const own = ++listing;
  $("files").ariaBusy = "true";
  let found = [],
    note;
  try {
    found = await api("ls", { path, after: afters.at(-1) });
    note = !found.length && (afters.at(-1) ? "No further names." : "This directory is empty.");
    hasFailed = false;
  } catch (error) {
    note = sentence(error.message);
    hasFailed = [0, 503].includes(error.status);
  }
  if (own !== listing) return;
  const hadFocus = $("files").contains(document.activeElement);
  [rows, isFull, $("files").ariaBusy] = [found, found.length === PAGE_FILES, null];
  show($("files-note"), note);
  draw();
  if (hadFocus && document.activeElement === document.body) $("crumbs").focus();
}

// Shows the directory that the address names.
export function open() {
  const names = (new URLSearchParams(location.hash.slice(1)).get("path") ?? "").split("/");
  [path, afters, rows, isFull] = [`/${names.filter(Boolean).join("/")}`, [""], [], false];
  const hadFocus = $("entries").contains(document.activeElement);
  $("from").value = "";
  show($("files-note"), "Listing…");
  draw();
  if (hadFocus) $("crumbs").focus();
  return list();
}

// Forgets the shown directory.
export function close() {
  [path, rows, hasFailed] = ["/", [], false];
  listing++;
  show($("files-note"));
  draw();
}

// Asks where the data of the shown files is now.
export async function refresh() {
  if (hasFailed) return list();
  const own = listing,
    files = rows.filter((file) => file.kind !== "directory");
  if (!files.length || isRefreshing) return;
  isRefreshing = true;
  const ids = files.map((file) => file.id_text).join();
  const fresh = await api("files", { ids }, { seconds: 10 }).catch(() => null);
  isRefreshing = false;
  if (!fresh || own !== listing) return;
  const renewed = (file) => {
    const at = files.indexOf(file);
    return at < 0 ? file : fresh[at] && { ...fresh[at], name: file.name };
  };
  rows = rows.map(renewed).filter(Boolean);
  draw();
}

// The last name that sorts before all names which begin like this.
function before(text) {
  const letters = [...text],
    last = letters.pop().codePointAt(0);
  return `${letters.join("")}${String.fromCodePoint(Math.max(1, last - 1))}\u{10ffff}`;
}

function turnTo(next) {
  afters = next;
  list();
}

$("reload").onclick = list;
$("previous").onclick = () => afters.length > 1 && turnTo(afters.slice(0, -1));
$("next").onclick = () => isFull && rows.length && turnTo([...afters, rows.at(-1).name]);
$("seek").onsubmit = (event) => {
  event.preventDefault();
  turnTo($("from").value ? ["", before($("from").value)] : [""]);
};
