// The file browser. It has one page of a directory at a time, however large that is.
// A listing may send requests to S3. So a directory is listed only when the user navigates, or when
// its version says that it has changed.

import { $, age, api, bytes, h, named, percent, reveal, sentence, show, svg } from "./base.js";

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
// The name after which the shown page begins.
let after = "";
// The directory's version from before its listing (observe/watch/directory.rs).
let version = null;
// The number of the last listing. The reply to an earlier one is dropped.
let listing = 0,
  hasFailed = false,
  isRefreshing = false,
  areStatesDue = false;
// The figures of `ebb du` for the shown folders, by id. Counting may take long, so the pause after
// it is much longer.
const PAUSE_TO_COUNT_RATIO = 20;
let totals = new Map(),
  countAfter = 0,
  areTotalsDue = false;

export const linkTo = (to) => `#${new URLSearchParams({ path: to })}`;
const below = (name) => `${path === "/" ? "" : path}/${name}`;

function crumbs() {
  // The directories above a job are not for browsing.
  const names = path.match(/^\/\.ebb\/jobs\/[^/]+|\/[^/]+/g) ?? [];
  return [
    h("a", { href: linkTo("/") }, "All files"),
    names.map((name, at) => [
      h("span", { "aria-hidden": "true" }, "/"),
      h("a", { href: linkTo(names.slice(0, at + 1).join("")) }, named(name.slice(1))),
    ]),
  ];
}

// Says where a folder's data is, as the state of a file does.
function folderState(sum) {
  const parts = [
    sum.dirty && `${sum.dirty_bytes ? bytes(sum.dirty_bytes) : "changes"} not in the bucket`,
    sum.cached_bytes && `${bytes(sum.cached_bytes)} cached`,
    sum.kept_bytes && `${bytes(sum.kept_bytes)} kept`,
    sum.files_on_silent_nodes && "a node is silent",
    sum.unlisted_directories && "not all listed",
  ].filter(Boolean);
  const cached = !sum.cached_bytes ? "s3" : sum.cached_bytes < sum.bytes ? "partly" : "cached";
  return h(
    "span",
    {
      class: `state ${sum.dirty ? "dirty" : cached}`,
      style: `--filled:${percent(sum.cached_bytes, sum.bytes)}`,
    },
    parts.join(", ") || (sum.bytes ? "only in the bucket" : "in the bucket"),
  );
}

function row(file) {
  const isDirectory = file.kind === "directory",
    sum = isDirectory && totals.get(file.id_text),
    name = named(file.name);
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
        "data-id": file.id_text,
        "aria-label": `${sentence(act)} ${reveal(file.name)}`,
      },
      sentence(act),
    );
  const filled = `--filled:${percent(file.cached_bytes ?? 0, file.size)}`;
  return h(
    "tr",
    { class: isDirectory ? "directory" : "file", "data-key": `${file.id_text}/${file.name}` },
    h(
      "td",
      { class: "name" },
      isDirectory
        ? h("a", { href: linkTo(below(file.name)) }, icon, name)
        : h("span", {}, icon, name),
    ),
    h("td", { class: "number size" }, isDirectory ? sum && bytes(sum.bytes) : bytes(file.size)),
    h(
      "td",
      { class: "number optional quiet" },
      !isDirectory && `${age(Date.now() - file.mtime_ns / 1e6)} ago`,
    ),
    h(
      "td",
      { class: "where" },
      isDirectory
        ? sum && folderState(sum)
        : h("span", { class: `state ${file.state}`, style: filled }, file.state_text),
    ),
    h("td", { class: "actions" }, actions.map(button)),
  );
}

function draw() {
  show($("crumbs"), crumbs());
  show($("entries"), rows.map(row));
  for (const button of $("directory-actions").children) button.dataset.path = path;
  $("previous").ariaDisabled = String(!after);
  $("next").ariaDisabled = String(!isFull);
}

async function countFolders() {
  const ids = rows.filter((file) => file.kind === "directory").flatMap((dir) => dir.id_text ?? []);
  if (!areTotalsDue || !ids.length || performance.now() < countAfter) return;
  const began = performance.now();
  [areTotalsDue, countAfter] = [false, Infinity];
  const sums = await api("totals", { ids: ids.join() }).catch(() => []);
  totals = new Map(ids.map((id, at) => [id, sums[at]]));
  const isSamePage = rows.some((file) => totals.has(file.id_text));
  countAfter = isSamePage ? began + (performance.now() - began) * PAUSE_TO_COUNT_RATIO : 0;
  draw();
}

// Lists the shown page, or the one before it. A quiet listing doesn't dim the table.
async function list({ isBack = false, isQuiet = false } = {}) {
  const own = ++listing,
    query = { path, after };
  if (!isQuiet) $("files").ariaBusy = "true";
  let found = [],
    listed = null,
    failure;
  try {
    listed = await api("version", { path });
    if (isBack) query.after = await api("previous", query);
    found = await api("ls", query);
  } catch (error) {
    failure = error;
  }
  if (own !== listing) return;
  [after, version, hasFailed] = [query.after, listed, [0, 429, 503].includes(failure?.status)];
  [rows, isFull, $("files").ariaBusy] = [found, found.length === PAGE_FILES, null];
  const empty = after ? "No further names." : "This directory is empty.";
  show($("files-note"), failure ? sentence(failure.message) : !rows.length && empty);
  const hadFocus = $("files").contains(document.activeElement),
    key = document.activeElement.closest("tr")?.dataset.key;
  draw();
  areTotalsDue = true;
  if (!isQuiet && countAfter < Infinity) countAfter = 0;
  countFolders();
  if (!hadFocus || document.activeElement !== document.body) return;
  const moved = [...$("entries").children].find((tr) => tr.dataset.key === key);
  (moved?.querySelector("a, button") ?? $("crumbs")).focus({ preventScroll: isQuiet });
}

// Shows the directory that the address names.
export function open() {
  const names = (new URLSearchParams(location.hash.slice(1)).get("path") ?? "").split("/");
  [path, after, rows, isFull] = [`/${names.filter(Boolean).join("/")}`, "", [], false];
  const hadFocus = $("entries").contains(document.activeElement);
  $("from").value = "";
  show($("files-note"), "Listing…");
  draw();
  if (hadFocus) $("crumbs").focus();
  return list();
}

// Forgets the shown directory.
export function close() {
  [path, rows, version, hasFailed] = ["/", [], null, false];
  totals.clear();
  listing++;
  show($("files-note"));
  draw();
}

// Asks where the data of the shown files is now. Returns whether they need a new listing instead.
async function renew(own) {
  if (hasFailed || version === null) return hasFailed;
  const now = await api("version", { path, known: version }, { seconds: 10 });
  if (own !== listing || now.split(",").at(-1) !== version.split(",").at(-1)) return true;
  version = now;
  const files = rows.filter((file) => file.kind !== "directory");
  if (!areStatesDue || !files.length) return false;
  areStatesDue = false;
  const ids = files.map((file) => file.id_text).join();
  const fresh = await api("files", { ids }, { seconds: 10 });
  if (own !== listing || fresh.includes(null)) return true;
  rows = rows.map((file) => ({ ...file, ...fresh[files.indexOf(file)], name: file.name }));
  draw();
  return false;
}

// Brings the shown names up to date, and their states if `withStates` is set.
export async function refresh(withStates) {
  areStatesDue ||= withStates;
  areTotalsDue ||= withStates;
  countFolders();
  if (isRefreshing || $("files").ariaBusy) return;
  isRefreshing = true;
  const own = listing,
    isOutdated = await renew(own).catch(() => false);
  if (isOutdated && own === listing) await list({ isQuiet: true });
  isRefreshing = false;
}

// The last name that sorts before all names which begin like this.
function before(text) {
  const letters = [...text],
    last = letters.pop().codePointAt(0);
  return `${letters.join("")}${String.fromCodePoint(Math.max(1, last - 1))}\u{10ffff}`;
}

function turnTo(next) {
  after = next;
  list();
}

$("reload").onclick = () => list();
$("previous").onclick = () => after && list({ isBack: true });
$("next").onclick = () => isFull && turnTo(rows.at(-1).name);
$("seek").onsubmit = (event) => {
  event.preventDefault();
  turnTo($("from").value && before($("from").value));
};
