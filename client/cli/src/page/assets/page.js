// Polls the cluster every two seconds, and shows the reply. `ebb top --json` prints the same.

import {
  $,
  age,
  api,
  busy,
  bytes,
  clock,
  count,
  h,
  hasToken,
  named,
  number,
  percent,
  prose,
  reveal,
  sentence,
  setToken,
  show,
  stat,
  svg,
  toast,
} from "./base.js";
import * as files from "./files.js";
import * as tide from "./tide.js";

const EVERY_MS = 2000;
// A change of the leader is shown for this time.
const NEWS_MS = 60000;
// The states of files are asked for when the nodes' stats change, and after this time.
const FILES_AGE_MS = 10000;
const MARKS = {
  safe: "M7 12.5l3.5 3.5l6.5-7.5",
  flushing: "M12 17V7M7.5 11.5L12 7l4.5 4.5",
  warning: "M12 7v6M12 17v.01",
  danger: "M12 7v6M12 17v.01",
  user: "M4 8h5l2 2h9v8H4z",
};

let timer,
  turn = 0;
// When the last reply came, and whether a request has failed since.
let heard = null,
  isAway = false;
let leader = null,
  news = { text: "", until: 0 };
let filesSeen = { stats: "", at: 0 };
// A person has changed the number of nodes in the form, and not sent it yet.
let isEditing = false;

function showVerdict(level, question, headline, detail) {
  $("safety").className = level;
  show($("mark"), svg("svg", { viewBox: "0 0 24 24" }, svg("path", { d: MARKS[level] })));
  show($("question"), question);
  show($("headline"), headline);
  show($("detail"), detail);
  document.title = `${headline} · Ebbtide`;
}

function showSafety({ safety: s, traffic }) {
  showVerdict(s.level, "Is my data safe?", s.headline, `${s.detail} ${s.disk_loss}`);
  show(
    $("stats"),
    stat("Dirty", bytes(s.dirty_bytes), count(s.dirty_inodes, "file")),
    stat("Oldest", s.dirty_inodes ? age(s.dirty_oldest_ms) : "–", "dirty file"),
    stat(
      "Bucket",
      s.s3_failing ? "fails" : "answers",
      traffic.s3_errors ? count(traffic.s3_errors, "error") : "no errors",
      s.s3_failing ? "bad" : "",
    ),
  );
  const item = (kind, text) => h("li", { class: kind }, prose(text));
  // While S3 fails, a warning already quotes the newest error, so that error is left out here.
  const errors = s.s3_errors.filter((e) => !s.warnings.some((text) => text.includes(e.error)));
  show(
    $("warnings"),
    s.warnings.map((text) => item("warning", sentence(text))),
    errors.map((e) =>
      item("note", `Bucket error of ${e.server}, ${age(e.age_ms)} ago: ${reveal(e.error)}`),
    ),
    s.notes.map((text) => item("note", sentence(text))),
  );
}

function tank(node) {
  const [dirty, all] = [node.dirty_bytes, node.capacity_bytes];
  const level = (kind, n) => h("i", { class: kind, style: `height:${percent(n, all)}` });
  return h(
    "li",
    { class: node.state.replace(" ", "-"), title: `${node.host}, ${count(node.groups, "group")}` },
    h(
      "div",
      { class: "tank", "aria-hidden": "true" },
      level("water", node.clean_bytes),
      level("dirty", dirty),
    ),
    h(
      "div",
      {},
      h("b", {}, `${node.in_memory ? "Memory" : "Node"} ${node.id}`),
      h("span", { class: "status" }, `${node.state}, ${bytes(all)}`),
      h("span", { class: "key water" }, `${bytes(node.clean_bytes)} cached`),
      h("span", { class: "key dirty" }, `${bytes(dirty)} dirty`),
    ),
  );
}

function showNodes({ nodes, sizing, desired_nodes: wanted }) {
  const [limits, reason] = sizing ?? [];
  const range =
    limits &&
    (limits.max
      ? `, ${limits.min} to ${limits.max}`
      : limits.min
        ? `, at least ${limits.min}`
        : "");
  show($("wanted"), `${wanted} wanted`);
  show(
    $("sizing"),
    !limits
      ? "A fixed number."
      : prose(`Automatic${range}${limits.dry_run ? ", dry run" : ""}${reason && `: ${reason}`}.`),
  );
  show(
    $("tanks"),
    nodes.map(tank),
    !nodes.length &&
      h(
        "li",
        { class: "empty" },
        wanted
          ? "Waiting for a node to start."
          : "Low tide: no node runs. The next read or write starts one.",
      ),
  );
  $("automatic").ariaPressed = String(Boolean(limits && !limits.dry_run));
  if (!isEditing && document.activeElement !== $("number")) $("number").value = wanted;
}

function usd(amount) {
  if (amount > 0 && amount < 0.00005) return "< $0.0001";
  return `$${amount.toFixed(amount > 0 && amount < 1 ? 4 : 2)}`;
}

function showTraffic({ traffic: t }) {
  const reads = t.hits + t.misses,
    most = Math.max(...t.s3.map((kind) => kind.requests));
  const all = t.s3.reduce((sum, kind) => sum + kind.requests, 0);
  const used = t.s3.filter(
    (kind) => kind.requests > 0 || ["get", "put", "list"].includes(kind.kind),
  );
  show($("window"), `last ${age(t.span_ms)}`);
  show(
    $("rates"),
    stat(
      "Hit rate",
      reads ? `${Math.floor((100 * t.hits) / reads)}\u00a0%` : "–",
      count(reads, "read") +
        (t.local_cache_hits ? `, and ${number(t.local_cache_hits)} from local caches` : ""),
    ),
    stat(
      "Bucket requests",
      number(all),
      `${number(Math.round((all * 60000) / (t.span_ms || 1)))} a minute`,
    ),
    stat(
      "Cost",
      usd(t.usd),
      t.usd_per_month === null ? "so far" : `$${t.usd_per_month.toFixed(2)} a month`,
    ),
  );
  show(
    $("requests"),
    used.map(({ kind, requests, usd: cost }) =>
      h(
        "tr",
        {},
        h("td", { class: "mono" }, kind.toUpperCase()),
        h(
          "td",
          {},
          h("div", { class: "bar" }, h("i", { style: `width:${percent(requests, most)}` })),
        ),
        h("td", { class: "number" }, number(requests)),
        h("td", { class: "number quiet" }, usd(cost)),
      ),
    ),
  );
}

const line = (name, value, ...rest) =>
  h("li", {}, h("div", { class: "line" }, name, h("span", { class: "number" }, value)), rest);

// The list is empty if the cluster has only one bucket. The warnings say why a bucket isn't ready.
function showBuckets(buckets) {
  const row = ({ directory, url, state, read_only, dirty_inodes, dirty_bytes }) =>
    line(
      h(
        "span",
        {},
        h("a", { href: files.linkTo(`/${directory}`) }, named(`/${directory}`)),
        h("span", { class: `tag ${["failing", "closed"].includes(state) ? "bad" : ""}` }, state),
      ),
      read_only
        ? "read-only"
        : dirty_inodes
          ? `${count(dirty_inodes, "change")} of ${bytes(dirty_bytes)} to flush`
          : "all flushed",
      h("p", { class: "small quiet mono" }, named(url)),
    );
  $("buckets").hidden = !buckets.length;
  show($("bucket-list"), buckets.map(row));
}

// The warnings say why a path isn't complete.
function showKept(kept) {
  const when = (run) => (run.done ? `${age(run.age_ms)} ago` : "so far");
  const row = (run) =>
    line(
      h("a", { href: files.linkTo(`/${run.path}`) }, named(`/${run.path}`)),
      `${bytes(run.fetched_bytes)} of ${bytes(run.bytes)} ${when(run)}`,
    );
  $("kept").hidden = !kept.length;
  show($("kept-list"), kept.map(row));
}

const further = (list, noun) =>
  list.count > list.rows.length &&
  h(
    "li",
    { class: "quiet" },
    prose(`And ${number(list.count - list.rows.length)} more: \`ebb ${noun} list\`.`),
  );

function showJobs({ jobs }) {
  show(
    $("job-list"),
    jobs.rows.map((job) =>
      line(
        h("a", { href: files.linkTo(job.path) }, named(job.name)),
        `${bytes(job.peak_bytes)} at most`,
        h("p", { class: "small quiet" }, sentence(job.state_text)),
      ),
    ),
    further(jobs, "job"),
    !jobs.count && h("li", { class: "empty" }, prose("No job runs. `ebb job run` begins one.")),
  );
}

function volume({ path, bytes: used, quota }) {
  return h(
    "div",
    { class: "volume" },
    h(
      "div",
      { class: "line small" },
      h("a", { href: files.linkTo(path) }, named(path)),
      h(
        "span",
        { class: "number quiet" },
        bytes(used),
        quota.bytes !== null && ` of ${bytes(quota.bytes)}`,
      ),
    ),
    quota.bytes !== null &&
      h("div", { class: "bar" }, h("i", { style: `width:${percent(used, quota.bytes)}` })),
  );
}

function showUsers({ users, volumes, cluster }) {
  const owners = new Map(users.rows.map((user) => [user.name, user]));
  for (const { owner } of volumes.rows) if (!owners.has(owner)) owners.set(owner, { name: owner });
  const row = (user) => {
    const own = volumes.rows.filter(({ owner }) => owner === user.name);
    const mark = ["admin", "revoked"].find((key) => user[key]);
    return line(
      h("b", {}, user.name ?? "Operators", mark && h("span", { class: "tag" }, mark)),
      bytes(user.bytes ?? own.reduce((sum, v) => sum + v.bytes, 0)),
      own.map(volume),
    );
  };
  show($("users-title"), cluster ? "Users" : "Volumes");
  $("show-bill").hidden = !owners.size && !cluster?.kept.length;
  show(
    $("user-list"),
    [...owners.values()].map(row),
    further(users, "user"),
    further(volumes, "volume"),
    !owners.size &&
      h(
        "li",
        { class: "empty" },
        prose(
          cluster
            ? "This cluster has no users. `ebb user add` adds one."
            : "This token has no volume.",
        ),
      ),
  );
}

// The bill is in the bucket, so it is read only on request.
async function showBill() {
  const lines = (await api("usage")).sort((a, b) => b.byte_seconds.stored - a.byte_seconds.stored);
  const cell = (byteSeconds) => h("td", { class: "number" }, `${bytes(byteSeconds / 3600)}·h`);
  const row = ({ user, path, byte_seconds: used }) =>
    h(
      "tr",
      {},
      h(
        "td",
        { class: "name" },
        named(path),
        h("span", { class: "quiet" }, ` ${user ?? ""}`),
      ),
      cell(used.stored),
      cell(used.cached_device + used.cached_memory),
      cell(used.kept),
    );
  show(
    $("bill"),
    h(
      "table",
      {},
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          h("th", { class: "wide" }, "Last 30 days"),
          ["Stored", "Cached", "Kept"].map((name) => h("th", { class: "number" }, name)),
        ),
      ),
      h("tbody", {}, lines.slice(0, 50).map(row)),
    ),
    lines.length > 50 &&
      h("p", { class: "small quiet" }, prose("The largest 50. `ebb usage` has all.")),
  );
}

function showAll(top) {
  const { cluster, user } = top;
  document.querySelector("main").hidden = $("sign-out").hidden = false;
  for (const section of document.querySelectorAll(".operators")) section.hidden = !cluster;
  show($("bucket"), cluster?.bucket);
  if (cluster) {
    showSafety(cluster);
    tide.update(cluster);
    showNodes(cluster);
    showTraffic(cluster);
  } else {
    const overdue = top.volumes.rows.flatMap((volume) => volume.overdue ?? []);
    showVerdict(
      overdue.length ? "danger" : "user",
      `Signed in as ${user}`,
      overdue.length ? "Your changes don't reach the bucket" : "Your volumes",
      overdue.length
        ? "They stay on the cluster's disks, and the cluster keeps trying."
        : "The bucket lacks the changes of a dirty file. A flush sends them now.",
    );
    show(
      $("stats"),
      stat(
        "Stored",
        bytes(top.volumes.rows.reduce((sum, v) => sum + v.bytes, 0)),
        count(top.volumes.count, "volume"),
      ),
    );
    show(
      $("warnings"),
      overdue.map((text) => h("li", { class: "warning" }, prose(reveal(text)))),
    );
  }
  showBuckets(cluster?.buckets ?? []);
  showKept(cluster?.kept ?? []);
  showJobs(top);
  showUsers(top);
}

function showState(error) {
  document.body.classList.toggle("away", Boolean(error));
  show($("live"), error ? "No answer" : "Live");
  if (error) {
    document.title = "No answer · Ebbtide";
    const old = heard ? `This is its state at ${clock(heard)}. ` : "";
    show(
      $("notice"),
      h(
        "p",
        { class: "bad" },
        h("b", {}, "The cluster doesn't answer. "),
        `${old}The page keeps trying.`,
        h("span", { class: "small" }, prose(sentence(error.message))),
      ),
    );
  } else {
    show($("notice"), Date.now() < news.until && h("p", {}, news.text));
  }
}

function signOut(why) {
  setToken(null);
  clearTimeout(timer);
  turn++;
  document.querySelector("main").hidden = $("sign-out").hidden = true;
  document.body.classList.remove("away");
  document.title = "Sign in · Ebbtide";
  // Clears all data, so that the next user of this tab sees none of it.
  const parts = "#notice, #toast, #live, #bucket, #chart, #bill, main :is(dl, ul, ol, tbody)";
  document.querySelectorAll(parts).forEach((part) => show(part));
  history.replaceState(null, "", location.pathname);
  files.close();
  show($("sign-in-why"), why && prose(sentence(why)));
  $("sign-in").hidden = false;
  $("token").focus();
}

function refreshFiles(cluster) {
  const stats = JSON.stringify([cluster?.nodes, cluster?.safety.dirty_inodes]);
  const isDue = stats !== filesSeen.stats || Date.now() - filesSeen.at >= FILES_AGE_MS;
  if (isDue) filesSeen = { stats, at: Date.now() };
  files.refresh(isDue);
}

async function poll() {
  clearTimeout(timer);
  const own = ++turn,
    after = tide.knownUntil();
  const { top, error } = await api("top", { after_ms: after }, { seconds: 10 }).then(
    (top) => ({ top }),
    (error) => ({ error }),
  );
  if (own !== turn) return;
  if (error?.status === 401) return signOut(error.message);
  // A hidden tab polls less often, only to keep its title up to date.
  timer = setTimeout(poll, document.hidden ? 15 * EVERY_MS : EVERY_MS);
  if (top) {
    const next = top.cluster?.leader ?? leader;
    if (leader !== null && next !== leader) {
      const since = clock(Date.now());
      const text = `The leader has changed: metadata server ${next} leads since ${since}.`;
      news = { text, until: Date.now() + NEWS_MS };
    }
    if (isAway) toast("The cluster is back.");
    [leader, heard] = [next, Date.now()];
    showAll(top);
    refreshFiles(top.cluster);
  }
  isAway = Boolean(error);
  showState(error);
}

function start() {
  $("sign-in").hidden = true;
  [heard, leader, isAway] = [null, null, false];
  show($("bill"));
  tide.forget();
  poll();
  files.open();
}

// Takes a token out of the address, so that no bookmark or screenshot has it.
function takeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token === null) return false;
  setToken(token);
  history.replaceState(null, "", location.pathname);
  return true;
}

const act = (button, name, query) =>
  busy(button, async () => {
    const { outcome } = await api(name, query, { method: "POST" });
    filesSeen.at = 0;
    poll();
    return outcome;
  });

function scale(button, nodes) {
  act(button, "scale", { nodes }).then(() => (isEditing = false));
}

function step(by) {
  isEditing = true;
  $("number").value = Math.max(0, Number($("number").value) + by);
}

document.addEventListener("click", ({ target }) => {
  const button = target.closest("[data-act]");
  if (!button) return;
  const { act: name, ...query } = button.dataset;
  act(button, name, query);
});
$("fewer").onclick = () => step(-1);
$("more").onclick = () => step(1);
$("number").oninput = () => (isEditing = true);
$("automatic").onclick = () => scale($("automatic"), "auto");
$("scale").onsubmit = (event) => {
  event.preventDefault();
  scale($("scale-go"), $("number").value);
};
$("show-bill").onclick = () => busy($("show-bill"), showBill);
$("sign-out").onclick = () => signOut();
$("sign-in").onsubmit = (event) => {
  event.preventDefault();
  // The user may paste a whole link in place of a token.
  setToken($("token").value.trim().split("#token=").at(-1));
  $("token").value = "";
  start();
};
addEventListener("hashchange", () => {
  if (takeToken()) return start();
  if (hasToken()) files.open().then(() => $("files").scrollIntoView({ block: "nearest" }));
});
document.addEventListener("visibilitychange", () => !document.hidden && hasToken() && poll());

takeToken();
if (hasToken()) start();
else signOut();
