// The tide: nodes as steps, the load as water, and dirty bytes below it, on one axis of time.

import { $, bytes, clock, count, h, number, sentence, show, stat, svg } from "./base.js";

const HOUR_MS = 3600000;
// If the history is shorter than the chosen time, the chart shows less, but at least this time.
const SPAN_MS_MIN = 120000;
const TICKS_MIN = [1, 2, 5, 10, 20, 30];
// Points further apart have a gap between them: no leader took samples.
const GAP_MS = 25000;
const DECISIONS_SHOWN = 4;
// The lanes, in pixels from the top. page.css puts the readings beside them. Without load, the
// water has its lowest level.
const NODES = { top: 16, base: 72 };
const WATER = { top: 92, level: 216, base: 222 };
const DIRTY = { base: 223, bottom: 282 };
const HEIGHT = 310;

let points = [],
  decisions = [],
  now = 0,
  dirtyNow = 0;
// The chosen span, the time under the cursor, and whether all decisions are listed.
let minutes = 60,
  cursor = null,
  listsAll = false;

const load = (point) => point.read_bytes_per_s + point.write_bytes_per_s;

// The time after which the next request wants points and decisions.
export const knownUntil = () => Math.max(0, (points.at(-1)?.at_ms ?? 0) - 1);

export function forget() {
  [points, decisions] = [[], []];
}

// Adds a reply. The page keeps what it has seen, also if a new leader doesn't have it.
export function update(cluster) {
  [now, dirtyNow] = [cluster.now_ms, cluster.safety.dirty_bytes];
  const joined = (seen, told) => {
    const end = told[0]?.at_ms ?? now + 1;
    return [...seen.filter(({ at_ms }) => at_ms < end && at_ms > now - HOUR_MS), ...told];
  };
  points = joined(points, cluster.points);
  decisions = joined(decisions, cluster.decisions);
  draw();
}

function spanMs() {
  const known = now - (points[0]?.at_ms ?? now);
  return Math.min(minutes * 60000, Math.max(SPAN_MS_MIN, 1.02 * known));
}

// Splits points at the gaps.
function stretches(all) {
  const found = [];
  all.forEach((point, at) => {
    if (at === 0 || point.at_ms - all[at - 1].at_ms > GAP_MS) found.push([]);
    found.at(-1).push(point);
  });
  return found;
}

// One [time, value] for each step of time: the mean of its points, or with `isPeak` the highest.
function thinned(stretch, stepMs, value, isPeak) {
  const steps = new Map();
  for (const point of stretch) {
    const step = Math.floor(point.at_ms / stepMs);
    steps.set(step, [...(steps.get(step) ?? []), point]);
  }
  const mean = (values) => values.reduce((a, b) => a + b) / values.length;
  const line = [...steps.values()].map((own) => [
    mean(own.map((p) => p.at_ms)),
    isPeak ? Math.max(...own.map(value)) : mean(own.map(value)),
  ]);
  const end = now - stretch.at(-1).at_ms < GAP_MS ? now : stretch.at(-1).at_ms;
  return [[stretch[0].at_ms, line[0][1]], ...line, [end, line.at(-1)[1]]];
}

// A smooth line through the points that never swings beyond them.
function curve(xy) {
  const slope = (at) => (xy[at + 1][1] - xy[at][1]) / (xy[at + 1][0] - xy[at][0] || Infinity);
  const tangent = (at) => {
    const [a, b] = at > 0 && at < xy.length - 1 ? [slope(at - 1), slope(at)] : [0, 0];
    return a * b > 0 ? (2 * a * b) / (a + b) : 0;
  };
  return xy
    .map(([x, y], at) => {
      if (at === 0) return `M${x} ${y}`;
      const [x0, y0] = xy[at - 1],
        third = (x - x0) / 3;
      const numbers = [
        x0 + third,
        y0 + third * tangent(at - 1),
        x - third,
        y - third * tangent(at),
        x,
        y,
      ];
      return `C${numbers.map((n) => n.toFixed(1)).join(" ")}`;
    })
    .join("");
}

const gradient = (id) =>
  svg(
    "linearGradient",
    { id, x1: 0, y1: 0, x2: 0, y2: 1 },
    svg("stop", { offset: 0 }),
    svg("stop", { offset: 1 }),
  );

function drawChart(shown, held) {
  const width = $("chart").clientWidth,
    span = spanMs(),
    right = width - 8;
  const x = (at) => Math.round(10 * right * (1 - (now - at) / span)) / 10;
  const parts = stretches(shown),
    stepMs = Math.max(4000, (7 * span) / Math.max(width, 1));
  const lines = (value, isPeak) => parts.map((part) => thinned(part, stepMs, value, isPeak));
  const peakOf = (all) => Math.max(0, ...all.flat().map(([, value]) => value));
  const [loads, writes] = [lines(load), lines((p) => p.write_bytes_per_s)];
  const dirts = lines((p) => p.dirty_bytes, true);
  const marks = decisions.filter((decision) => decision.at_ms > now - span);
  const most = Math.max(2, ...shown.map((p) => p.nodes), ...marks.map((d) => d.to));
  const yNodes = (n) => NODES.base - (n / most) * (NODES.base - NODES.top);
  // Each lane has a minimum scale, so that a few bytes don't fill it.
  const [loadMax, dirtyMax] = [loads, dirts].map((all) => Math.max(1 << 20, peakOf(all)));
  const yLoad = (n) => WATER.level - (n / loadMax) * (WATER.level - WATER.top);
  const yDirty = (n) => DIRTY.base + (n / dirtyMax) * (DIRTY.bottom - DIRTY.base);
  const shape = (kind, line, from, to, base) => [
    svg("path", { class: `${kind} area`, d: `${line}L${to} ${base}L${from} ${base}Z` }),
    svg("path", { class: `${kind} edge`, d: line }),
  ];
  const waves = (kind, all, y, base) =>
    all.map((line) => {
      const xy = line.map(([at, value]) => [x(at), y(value)]);
      return shape(kind, curve(xy), xy[0][0], xy.at(-1)[0], base);
    });
  const steps = parts.map((part, at) => {
    const [from, to] = [x(part[0].at_ms), x(loads[at].at(-1)[0])];
    const changes = part.filter((p, i) => i > 0 && p.nodes !== part[i - 1].nodes);
    const line = changes.map((p) => `H${x(p.at_ms)}V${yNodes(p.nodes)}`).join("");
    return shape("nodes", `M${from} ${yNodes(part[0].nodes)}${line}H${to}`, from, to, NODES.base);
  });
  const outages = shown.map(
    (p, at) =>
      p.s3_failing &&
      at > 0 &&
      `M${x(shown[at - 1].at_ms)} 0H${x(p.at_ms)}V${DIRTY.bottom + 4}H${x(shown[at - 1].at_ms)}Z`,
  );
  const lastOutage = shown.findLast((p) => p.s3_failing);
  const tickMs = 60000 * (TICKS_MIN.find((m) => (m * 60000 * width) / span > 90) ?? 30);
  const ticks = [];
  for (let at = Math.floor(now / tickMs) * tickMs; at > now - span; at -= tickMs) {
    if (x(at) > 20 && x(at) < right - 50) ticks.push(at);
  }
  const label = (text, atX, y, kind) => svg("text", { x: atX, y, class: kind }, text);
  const rule = (y) => svg("path", { class: "grid", d: `M0 ${y}H${right}` });
  const begin = x(shown[0]?.at_ms ?? now);
  show(
    $("chart"),
    svg(
      "defs",
      {},
      ["water", "writes", "dirty"].map((kind) => gradient(`fill-${kind}`)),
    ),
    svg("path", { class: "outage", d: outages.filter(Boolean).join("") }),
    svg(
      "g",
      {},
      ticks.map((at) => [
        svg("path", { class: "grid faint", d: `M${x(at)} 0V${DIRTY.bottom + 4}` }),
        label(clock(at, false), x(at), HEIGHT - 6, "middle"),
      ]),
      label("now", right, HEIGHT - 6, "end"),
      rule(NODES.base),
      rule(WATER.base + 0.5),
    ),
    svg(
      "g",
      {},
      steps,
      waves("water", loads, yLoad, WATER.base),
      waves("writes", writes, (n) => yLoad(n) + WATER.base - WATER.level, WATER.base),
      waves("dirty", dirts, yDirty, DIRTY.base),
    ),
    svg(
      "g",
      {},
      peakOf(loads) > 0 && label(`${bytes(loadMax)}/s`, 0, WATER.top - 3, "scale"),
      peakOf(dirts) > 0 && label(bytes(dirtyMax), 0, DIRTY.bottom + 2, "scale"),
      label(count(most, "node"), 0, NODES.top - 5, "scale"),
      begin > 190 &&
        label(
          `The record begins at ${clock(shown[0]?.at_ms ?? now, false)}.`,
          begin / 2,
          WATER.level - 50,
          "middle",
        ),
      lastOutage && label("Bucket fails", x(lastOutage.at_ms) - 4, WATER.top - 3, "end alarm"),
    ),
    svg(
      "g",
      {},
      marks.map((d) =>
        svg(
          "g",
          {
            class: `pin${d.dry_run ? " dry" : ""}${d === held.decision ? " held" : ""}`,
            transform: `translate(${x(d.at_ms)} ${yNodes(d.to)})`,
          },
          svg("title", {}, d.reason),
          svg("circle", { r: 7.5 }),
          svg("path", { d: d.to > d.from ? "M-3 1.5L0-1.8L3 1.5" : "M-3-1.5L0 1.8L3-1.5" }),
        ),
      ),
    ),
    cursor !== null &&
      held.point &&
      svg("path", { class: "cursor", d: `M${x(held.point.at_ms)} 0V${DIRTY.bottom + 4}` }),
  );
}

function drawDecisions(held) {
  const all = decisions.toReversed();
  const listed = listsAll ? all : all.slice(0, DECISIONS_SHOWN);
  // The decision under the cursor takes the last row, so that the page doesn't jump.
  if (held && !listed.includes(held)) listed[listed.length - 1] = held;
  show(
    $("decisions"),
    listed.map((d) =>
      h(
        "li",
        { class: d === held ? "held" : undefined },
        h("time", {}, clock(d.at_ms)),
        h("b", { class: d.to > d.from ? "rise" : "fall" }, `${d.from} → ${count(d.to, "node")}`),
        h("span", {}, sentence(d.reason).replaceAll("`", ""), d.dry_run && " (dry run)"),
      ),
    ),
    !all.length && h("li", { class: "quiet" }, "No decision about nodes in this time."),
  );
  $("all-decisions").hidden = all.length <= DECISIONS_SHOWN;
  show($("all-decisions"), listsAll ? "Show fewer" : `Show all ${all.length} decisions`);
}

function draw() {
  const span = spanMs();
  const shown = points.filter((point) => point.at_ms > now - span - GAP_MS / 2);
  const nearest = (all) =>
    all.reduce((a, b) => (Math.abs(b.at_ms - cursor) < Math.abs(a.at_ms - cursor) ? b : a), all[0]);
  const point = cursor === null ? shown.at(-1) : nearest(shown);
  const near = cursor === null ? null : nearest(decisions);
  const decision = near && Math.abs(near.at_ms - cursor) < span / 80 ? near : null;
  for (const button of $("spans").children) {
    button.ariaPressed = String(Number(button.dataset.minutes) === minutes);
  }
  show($("moment"), cursor !== null && point && `at ${clock(point.at_ms)}`);
  const rate = (kind, name, n) => h("span", { class: kind }, `${name} ${bytes(n)}/s`);
  show(
    $("readings"),
    point && [
      stat("Nodes", number(point.nodes), "", "nodes"),
      stat(
        "Load",
        `${bytes(load(point))}/s`,
        [
          rate("key water", "read", point.read_bytes_per_s),
          rate("key writes", "write", point.write_bytes_per_s),
          h("span", {}, `${count(point.requests_per_s, "request")}/s`),
        ],
        "water",
      ),
      stat("Dirty", bytes(cursor === null ? dirtyNow : point.dirty_bytes), "", "dirty"),
    ],
  );
  drawChart(shown, { point, decision });
  drawDecisions(decision);
}

function moveCursor(at) {
  cursor = at === null ? null : Math.min(now, Math.max(now - spanMs(), at));
  draw();
}

const chart = $("chart");
chart.onpointermove = chart.onpointerdown = (event) => {
  const box = chart.getBoundingClientRect();
  moveCursor(now - spanMs() * (1 - (event.clientX - box.left) / (box.width - 8)));
};
chart.onpointerleave = chart.onblur = () => moveCursor(null);
chart.onkeydown = (event) => {
  const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (step) moveCursor((cursor ?? now) + (step * spanMs()) / 60);
  if (event.key === "Escape") moveCursor(null);
};
$("spans").onclick = ({ target }) => {
  minutes = Number(target.dataset.minutes) || minutes;
  draw();
};
$("all-decisions").onclick = () => {
  listsAll = !listsAll;
  draw();
};
addEventListener("resize", () => now && draw());
