// Draws the history that `page_data` in timeline.rs encodes. All times are in seconds.

const $ = id => document.getElementById(id);
const DATA = JSON.parse($("data").textContent);
const AXIS_HEIGHT = 56, LABEL_WIDTH = 84, MIN_ROW_HEIGHT = 18, MAX_ROW_HEIGHT = 30;
const FONT = "12px system-ui, sans-serif", BAR_FONT = "11px ui-monospace, monospace";
const SYMBOLS = {
  kill: "✕", cut: "✂", back: "↻", leader: "★", note: "◆", failed: "×", unknown: "?",
};
// The number of elements that are shown of a list that a transaction read.
const LIST_TAIL = 3;

const operations = DATA.operations.map(([id, client, call, end, row, kind, key, steps, text]) => {
  const keys = key === null ? steps.map(step => step[1]) : [key];
  return { id, client, call, end: end ?? call, row, kind, isTxn: key === null, keys, steps, text };
});
const byId = new Map(operations.map(op => [op.id, op]));
const marked = new Set(DATA.violations.flatMap(v => v.operations.map(([id]) => byId.get(id))));
const marks = DATA.marks.map(mark => ({ ...mark, end: mark.until ?? mark.at }));
const [START, END] = rangeOf([
  ...operations, ...marks.map(mark => ({ call: mark.at, end: mark.end })),
], 0.01);
const scroll = $("scroll"), view = $("view"), overview = $("overview");

let from = START, to = END, rows = [], rowHeight = MIN_ROW_HEIGHT, selected = null;
const colors = {};

// Returns the times that `ops` span, with a margin of this fraction on both sides.
function rangeOf(ops, margin) {
  const first = ops.reduce((time, op) => Math.min(time, op.call), ops[0]?.call ?? 0);
  const last = ops.reduce((time, op) => Math.max(time, op.end), first);
  const extra = (last - first) * margin || 1e-3;
  return [first - extra, last + extra];
}

// Text

function element(tag, properties, ...children) {
  const node = Object.assign(document.createElement(tag), properties);
  node.append(...children);
  return node;
}

const formatTime = (time, digits = 6) => `${time.toFixed(digits)} s`;

function describe(op) {
  if (!op.isTxn) return op.text.replace(" ", () => ` ${DATA.keys[op.keys[0]]} `);
  const steps = op.steps.map(([verb, key, value]) => {
    const name = `${verb} ${DATA.keys[key]}`;
    if (verb === "read" && !hasResult(op)) return name;
    if (Array.isArray(value)) value = `[${value.length > 1 ? "… " : ""}${value.at(-1) ?? ""}]`;
    return `${name} ${verb === "read" ? "-> " : ""}${value}`;
  });
  return steps.join(", ");
}

const hasResult = op => op.kind === "read" || op.kind === "write";

function keyButton(key) {
  const onclick = () => setFilter(key);
  return element("button", { onclick, title: "Show only this key" }, DATA.keys[key]);
}

function stepRow(op, [verb, key, value]) {
  const cell = element("td", {});
  if (verb === "read" && !hasResult(op)) value = "no result";
  if (Array.isArray(value)) {
    const earlier = value.slice(0, -LIST_TAIL), tail = value.slice(-LIST_TAIL).join(", ");
    if (earlier.length > 0) {
      const summary = element("summary", {}, `${earlier.length} earlier`);
      cell.append(element("details", {}, summary, element("code", {}, earlier.join(", "))));
    }
    value = earlier.length > 0 ? `… ${tail}]` : `[${tail}]`;
  }
  cell.append(element("code", {}, value));
  const className = verb === "read" || verb === "require" ? "read" : "write";
  return element("tr", {},
    element("td", { className }, verb), element("td", {}, keyButton(key)), cell);
}

function showDetails(op) {
  const duration = `${((op.end - op.call) * 1e3).toFixed(3)} ms`;
  const outcome = op.kind === "unknown"
    ? "outcome unknown: it may take effect at any later time, or never"
    : `${op.kind === "failed" ? "failed" : op.isTxn ? "committed" : "returned"} after ${duration}`;
  const name = op.isTxn ? "Transaction" : "Operation";
  $("details").replaceChildren(
    element("h2", {}, `${name} #${op.id} of client ${op.client}`),
    element("p", {}, `Called at ${formatTime(op.call)}, ${outcome}.`),
    marked.has(op) ? element("p", { className: "marked" }, "It is part of the violation.") : "",
    op.isTxn
      ? element("table", {}, ...op.steps.map(step => stepRow(op, step)))
      : element("p", {}, keyButton(op.keys[0]), " ", element("code", {}, op.text)));
}

// Drawing

// Resolves the colors through an element, because a canvas does not understand light-dark().
function readColors() {
  const probe = document.body.appendChild(element("i", {}));
  for (const className of ["read", "write", "marked", "fault", ...Object.keys(SYMBOLS)]) {
    probe.className = className;
    colors[className] = getComputedStyle(probe).color;
  }
  for (const name of ["background", "text", "muted", "line"]) {
    probe.style.color = `var(--${name})`;
    colors[name] = getComputedStyle(probe).color;
  }
  probe.remove();
}

// Clears a canvas, and returns its context in CSS pixels.
function clear(canvas) {
  canvas.width = canvas.clientWidth * devicePixelRatio;
  canvas.height = canvas.clientHeight * devicePixelRatio;
  const ctx = canvas.getContext("2d");
  ctx.scale(devicePixelRatio, devicePixelRatio);
  return Object.assign(ctx, { font: FONT, textBaseline: "middle" });
}

function fill(ctx, color, x, y, width, height, globalAlpha = 1) {
  Object.assign(ctx, { fillStyle: color, globalAlpha }).fillRect(x, y, width, height);
  ctx.globalAlpha = 1;
}

function frame(ctx, color, x, y, width, height, lineWidth = 1) {
  Object.assign(ctx, { strokeStyle: color, lineWidth }).strokeRect(x, y, width, height);
}

function write(ctx, color, text, x, y, maxWidth) {
  Object.assign(ctx, { fillStyle: color }).fillText(text, x, y, maxWidth);
}

let width = 0;
const xAt = time => LABEL_WIDTH + (time - from) / (to - from) * (width - LABEL_WIDTH);
const timeAt = x => from + (x - LABEL_WIDTH) / (width - LABEL_WIDTH) * (to - from);
const clamp = (value, min, max) => Math.min(Math.max(value, min), max);

function draw() {
  const ctx = clear(view), height = view.clientHeight;
  const visibleMarks = marks.filter(mark => mark.end >= from && mark.at <= to);
  const bottom = AXIS_HEIGHT + rows.length * rowHeight - scroll.scrollTop;
  for (const mark of visibleMarks) {
    const x = xAt(mark.at), color = colors[mark.kind];
    fill(ctx, color, x, 0, xAt(mark.end) - x, bottom, 0.1);
    fill(ctx, color, x, 0, 1, bottom, 0.7);
  }
  rows.forEach((row, index) => {
    const y = AXIS_HEIGHT + index * rowHeight - scroll.scrollTop;
    if (y > AXIS_HEIGHT - rowHeight && y < height) drawRow(ctx, row, y);
  });
  if (rows.length === 0) write(ctx, colors.muted, "No operations", LABEL_WIDTH, AXIS_HEIGHT + 20);
  fill(ctx, colors.background, 0, 0, width, AXIS_HEIGHT);
  drawMarks(ctx, visibleMarks);
  drawAxis(ctx);
  drawOverview();
}

function drawRow(ctx, row, y) {
  const middle = y + rowHeight / 2;
  const visible = row.ops.filter(op => op.call <= to && (op.end >= from || op.kind === "unknown"));
  const isFramed = op => marked.has(op) || op === selected;
  fill(ctx, colors.line, 0, y + rowHeight - 0.5, width, 1, 0.4);
  ctx.font = BAR_FONT;
  const minLength = visible.length < 30 ? 3 : 1;
  for (const op of [...visible.filter(op => !isFramed(op)), ...visible.filter(isFramed)]) {
    drawBar(ctx, op, y + 3, rowHeight - 6, minLength);
  }
  ctx.font = FONT;
  fill(ctx, colors.background, 0, y, LABEL_WIDTH, rowHeight);
  const color = row.ops.some(op => marked.has(op)) ? colors.marked : colors.muted;
  write(ctx, color, row.label, 6, middle, LABEL_WIDTH - 10);
}

function drawBar(ctx, op, y, height, minLength) {
  const color = colors[op.kind], middle = y + height / 2, isMarked = marked.has(op);
  const x = Math.max(xAt(op.call), 0), symbol = SYMBOLS[op.kind];
  const shortest = symbol || isMarked ? 11 : minLength;
  const length = Math.max(Math.min(xAt(op.end), width + 9) - x, shortest);
  const isSolid = op.kind === "write", alpha = marked.size > 0 && !isMarked ? 0.75 : 1;
  if (op.kind === "unknown" && (isMarked || op === selected)) {
    for (let dash = x; dash < width; dash += 8) fill(ctx, color, dash, middle, 4, 1);
  }
  if (length < 4) {
    // The bar is too short for an outline, so its height tells a read from a write.
    const inset = isSolid ? 0 : height / 4;
    fill(ctx, color, x, y + inset, length, height - 2 * inset, 0.6);
  } else {
    fill(ctx, colors.background, x, y, length, height);
    fill(ctx, color, x, y, length - 1, height, isSolid ? alpha : 0.1);
    if (!isSolid) frame(ctx, color, x + 0.5, y + 0.5, length - 2, height - 1);
  }
  const left = Math.max(x, LABEL_WIDTH) + 2, room = Math.floor((x + length - left - 2) / 6.7);
  if (room >= 7) {
    const text = [symbol, isMarked && `#${op.id}`, describe(op)].filter(Boolean).join(" ");
    const shown = text.length > room ? `${text.slice(0, room - 1)}…` : text;
    write(ctx, isSolid ? colors.background : colors.text, shown, left, middle + 1, room * 6.7);
  } else if (symbol) {
    write(ctx, color, symbol, x + 2, middle + 1);
  }
  if (isMarked && room < 7) drawId(ctx, op, x, length, middle + 1);
  if (isMarked) frame(ctx, colors.marked, x - 1.5, y - 1.5, length + 2, height + 3, 3);
  if (op === selected) {
    const gap = isMarked ? 4 : 2;
    frame(ctx, colors.text, x - gap, y - gap, length - 1 + 2 * gap, height + 2 * gap, 2);
  }
}

// Writes the id of a short bar inside it, or else on a side where it covers no other bar.
function drawId(ctx, op, x, length, y) {
  const text = `#${op.id}`, size = ctx.measureText(text).width + 6;
  if (size < length && !SYMBOLS[op.kind] && x >= LABEL_WIDTH) {
    return write(ctx, op.kind === "write" ? colors.background : colors.text, text, x + 3, y);
  }
  const { ops } = rows[rowOf(op)];
  const isFree = left => left > LABEL_WIDTH && left + size < width
    && ops.every(other => xAt(other.end) < left || xAt(other.call) > left + size);
  const left = [x + length + 3, x - size - 4].find(isFree);
  if (left) write(ctx, colors.marked, text, left + 3, y);
}

// Draws the marks in two lines. Each gets as much of its text as fits before the next in its line.
function drawMarks(ctx, visible) {
  const xOf = mark => Math.max(xAt(mark.at), LABEL_WIDTH);
  const lines = [[], []];
  for (const mark of visible) {
    const gaps = lines.map(line => line.length > 0 ? xOf(mark) - xOf(line.at(-1)) : Infinity);
    if (Math.max(...gaps) > 13) lines[gaps[1] > gaps[0] ? 1 : 0].push(mark);
    fill(ctx, colors[mark.kind], xOf(mark), AXIS_HEIGHT - 3, xAt(mark.end) - xOf(mark) + 1, 3);
  }
  lines.forEach((line, level) => line.forEach((mark, index) => {
    const room = (line[index + 1] ? xOf(line[index + 1]) : width) - xOf(mark) - 8;
    const words = [SYMBOLS[mark.kind], ...mark.mark.split(" ", 40)];
    let text = words.join(" ");
    while (words.length > 1 && ctx.measureText(text).width > room) {
      words.pop();
      text = words.length > 2 ? `${words.join(" ")}…` : words[0];
    }
    write(ctx, colors[mark.kind], text, xOf(mark) - 4, 28 + 16 * level);
  }));
}

function drawAxis(ctx) {
  const parts = Math.max(2, (width - LABEL_WIDTH) / (36 + 7 * to.toFixed(0).length));
  const digitsOf = step => clamp(-Math.floor(Math.log10(step)), 0, 9);
  const least = (to - from) / parts * (1 + digitsOf((to - from) / parts) / 6);
  const power = 10 ** Math.floor(Math.log10(least));
  const step = power * [1, 2, 5, 10].find(factor => factor * power >= least);
  for (let index = 0; index <= parts; index++) {
    const time = (Math.ceil(from / step) + index) * step, x = xAt(time);
    const text = formatTime(time, digitsOf(step));
    if (time < 0 || x + 4 + ctx.measureText(text).width > width) continue;
    fill(ctx, colors.muted, x, 0, 1, 16);
    write(ctx, colors.muted, text, x + 4, 10);
  }
  fill(ctx, colors.line, 0, AXIS_HEIGHT, width, 1);
}

// Draws a histogram of the replies over the whole history, in which an outage shows as a gap.
function drawOverview() {
  const ctx = clear(overview), { clientWidth, clientHeight: height } = overview;
  const xOf = time => LABEL_WIDTH + (time - START) / (END - START) * (clientWidth - LABEL_WIDTH);
  const counts = new Array(Math.ceil(clientWidth / 3)).fill(0);
  for (const row of rows) {
    for (const op of row.ops) if (hasResult(op)) counts[Math.floor(xOf(op.end) / 3)]++;
  }
  for (const mark of marks) {
    fill(ctx, colors[mark.kind], xOf(mark.at), 0, xOf(mark.end) - xOf(mark.at), height, 0.12);
  }
  const scale = (height - 6) / Math.max(1, ...counts);
  counts.forEach((count, i) => fill(ctx, colors.muted, i * 3, height, 2, -count * scale, 0.6));
  for (const op of marked) fill(ctx, colors.marked, xOf(op.call) - 1, 0, 3, height);
  write(ctx, colors.muted, "replies", 6, height / 2);
  if (to - from < (END - START) * 0.999) {
    frame(ctx, colors.text, xOf(from) - 2, 1, xOf(to) - xOf(from) + 4, height - 2, 2);
  }
}

// Navigation

function layOut() {
  scroll.style.maxHeight = `${AXIS_HEIGHT + 4 + (rows.length || 2) * MAX_ROW_HEIGHT}px`;
  const room = scroll.clientHeight - AXIS_HEIGHT - 2;
  rowHeight = clamp(Math.floor(room / rows.length), MIN_ROW_HEIGHT, MAX_ROW_HEIGHT);
  $("space").style.height = `${Math.max(0, rows.length * rowHeight - room)}px`;
  width = view.clientWidth;
  draw();
}

// Shows the operations that touch the key of this index, or "txns", or "all".
function setFilter(filter) {
  $("filter").value = filter;
  const matches = op => filter === "all" || (filter === "txns" ? op.isTxn
    : op.keys.includes(Number(filter)));
  rows = DATA.rows.map(label => ({ label, ops: [] }));
  for (const op of operations.filter(matches)) rows[op.row].ops.push(op);
  rows = rows.filter(row => row.ops.length > 0);
  layOut();
}

function setRange(first, last) {
  const span = Math.min(Math.max(last - first, 1e-8, END * 1e-13), END - START);
  from = clamp((first + last - span) / 2, START, END - span);
  to = from + span;
  draw();
}

const centerOn = time => setRange(time - (to - from) / 2, time + (to - from) / 2);
const pan = time => setRange(from + time, to + time);
const rowOf = op => rows.findIndex(row => row.ops.includes(op));

function zoom(factor, around) {
  const isVisible = selected && selected.call >= from && selected.call <= to;
  around ??= isVisible ? Math.min((selected.call + selected.end) / 2, to) : (from + to) / 2;
  setRange(around - (around - from) * factor, around + (to - around) * factor);
}

// Selects an operation and brings it into view.
function select(op) {
  if (!op) return;
  selected = op;
  showDetails(op);
  if (rowOf(op) < 0) setFilter("all");
  const top = rowOf(op) * rowHeight, room = scroll.clientHeight - AXIS_HEIGHT;
  scroll.scrollTop = clamp(scroll.scrollTop, top + rowHeight - room, top);
  if (op.end < from || op.call > to) centerOn(op.call); else draw();
}

function nearest(ops, time) {
  const distance = op => Math.max(op.call - time, time - op.end);
  return ops?.reduce((best, op) => distance(op) < distance(best) ? op : best);
}

function moveSelection(rowStep, opStep) {
  const index = rowOf(selected), ops = rows[index + rowStep]?.ops;
  if (index < 0) select(nearest(rows[0]?.ops, (from + to) / 2));
  else if (rowStep) select(nearest(ops, (selected.call + selected.end) / 2));
  else select(ops[ops.indexOf(selected) + opStep]);
}

function goToViolation(violation) {
  const ops = violation.operations.map(([id]) => byId.get(id)).filter(Boolean);
  const [culprit] = violation.operations.find(([, remark]) => remark) ?? [];
  setFilter(ops[0].isTxn ? "txns" : ops[0].keys[0]);
  setRange(...rangeOf(ops, 0.15));
  select(byId.get(culprit) ?? ops.at(-1));
}

// Input

const pointers = new Map();
let dragged = 0;
view.onpointerdown = event => {
  view.setPointerCapture(event.pointerId);
  if (pointers.size === 0) dragged = 0;
  pointers.set(event.pointerId, event.offsetX);
};
view.onpointermove = ({ pointerId, offsetX: x }) => {
  if (!pointers.has(pointerId)) return;
  const before = pointers.get(pointerId), other = [...pointers].find(([id]) => id !== pointerId);
  pointers.set(pointerId, x);
  dragged += Math.abs(x - before);
  if (!other) return pan(timeAt(before) - timeAt(x));
  const [oldGap, newGap] = [before, x].map(at => Math.max(8, Math.abs(at - other[1])));
  zoom(oldGap / newGap, timeAt(other[1]));
};
view.onpointerup = view.onpointercancel = event => pointers.delete(event.pointerId);
view.onclick = ({ offsetX: x, offsetY: y }) => {
  if (dragged > 4 || y < AXIS_HEIGHT) return;
  const row = rows[Math.floor((y - AXIS_HEIGHT + scroll.scrollTop) / rowHeight)];
  const op = nearest(row?.ops, timeAt(x));
  if (op && x > xAt(op.call) - 14 && x < xAt(op.end) + 14) select(op);
};
view.onwheel = event => {
  if (!event.ctrlKey) return;
  event.preventDefault();
  zoom(event.deltaY > 0 ? 1.25 : 0.8, timeAt(event.offsetX));
};
overview.onpointerdown = overview.onpointermove = event => {
  const fraction = (event.offsetX - LABEL_WIDTH) / (overview.clientWidth - LABEL_WIDTH);
  if (event.buttons) centerOn(START + fraction * (END - START));
};
scroll.onscroll = draw;
scroll.onkeydown = event => {
  const sideways = step => event.shiftKey ? pan(step * (to - from) / 4) : moveSelection(0, step);
  const action = {
    ArrowLeft: () => sideways(-1), ArrowRight: () => sideways(1),
    ArrowUp: () => moveSelection(-1, 0), ArrowDown: () => moveSelection(1, 0),
    "+": () => zoom(0.5), "=": () => zoom(0.5), "-": () => zoom(2),
  }[event.key];
  if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  action();
};
$("filter").onchange = event => setFilter(event.target.value);
$("in").onclick = () => zoom(0.5);
$("out").onclick = () => zoom(2);
$("all").onclick = () => { setFilter("all"); setRange(START, END); };
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
prefersDark.onchange = () => { readColors(); draw(); };
$("theme").onclick = () => {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : prefersDark.matches;
  dataset.theme = isDark ? "light" : "dark";
  prefersDark.onchange();
};

// Startup

function violationSection(violation) {
  const entries = violation.operations.filter(([id]) => byId.has(id)).map(([id, remark]) => {
    const op = byId.get(id);
    return element("button", { className: "entry", onclick: () => select(op) },
      element("b", { className: "marked" }, `#${id}`),
      element("code", { className: "muted" }, formatTime(op.call)),
      element("code", {}, describe(op)), element("b", {}, remark));
  });
  const button = element("button", { onclick: () => goToViolation(violation) }, "Go to violation");
  return element("section", {},
    element("div", { className: "heading" }, element("h2", {}, violation.reason), button),
    element("div", { className: "list" }, ...entries));
}

function eventEntry(mark) {
  const margin = Math.max((mark.end - mark.at) / 4, 0.1);
  const onclick = () => {
    setRange(mark.at - margin, mark.end + margin);
    scroll.scrollIntoView({ block: "nearest" });
  };
  return element("button", { className: "entry", onclick },
    element("code", { className: "muted" }, formatTime(mark.at, 2)),
    element("b", { className: mark.kind }, SYMBOLS[mark.kind]), element("span", {}, mark.mark));
}

document.title = `History: ${DATA.verdict.text}`;
Object.assign($("verdict"), { textContent: DATA.verdict.text, className: DATA.verdict.kind });
$("checks").append(...DATA.checks.map(line => element("span", {}, line)));
if (DATA.omitted > 0) {
  const which = marked.size > 0 ? "operations nearest to the violation" : "latest operations";
  $("checks").append(element("b", {}, `Only the ${operations.length} ${which} are drawn.`));
}
const { command, version } = DATA.header ?? {};
$("source").append([command, version && `(version ${version})`].filter(Boolean).join(" "));
$("violations").append(...DATA.violations.map(violationSection));
marks.sort((a, b) => a.at - b.at).forEach(mark => $("events").append(eventEntry(mark)));
$("events").hidden = marks.length === 0;
$("filter").append(new Option(`All ${DATA.keys.length} keys`, "all"));
if (operations.some(op => op.isTxn)) $("filter").append(new Option("Transactions", "txns"));
DATA.keys.forEach((name, index) => $("filter").append(new Option(name, index)));
readColors();
setFilter("all");
new ResizeObserver(layOut).observe(view);
if (DATA.violations.length > 0) goToViolation(DATA.violations[0]);
