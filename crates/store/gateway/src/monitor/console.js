// The console: polls /v1/status, and derives the load and the events from successive answers.
// Text from the cluster enters the page only as text nodes and attribute values.
'use strict';

const POLL_MS = 400;
// A survey of a cluster whose nodes hang takes several seconds.
const TIMEOUT_MS = 15000;
// The charts grow from the first span to the second.
const MIN_SPAN_MS = 30000, MAX_SPAN_MS = 300000;
const MAX_EVENTS = 100;
// How long a shard that has arrived stays marked.
const MOVED_MS = 10000;
// The upper bound of the first bucket of `protocol::Histogram`. Each further one doubles it.
const FIRST_BOUND_MS = 0.125;
// The hues of the groups. Red and gold have other meanings.
const HUES = [258, 165, 315, 215, 125, 350];
const TONES = { healthy: 'good', degraded: 'warning' };

const $ = selector => document.querySelector(selector);
const count = number => Math.round(number).toLocaleString('en');
const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;
const millis = time => `${time < 10 ? time.toFixed(1) : count(time)} ms`;
const color = gid => gid ? `oklch(${gid % 2 ? .6 : .74} .14 ${HUES[(gid - 1) % HUES.length]})`
  : 'var(--line)';
const groupOf = row => row.service ?? (row.group ? `group ${row.group}` : 'the store');
const isPrimary = row => ['Alone', 'Transferring', 'PairedPrimary'].includes(row.server?.role);
const isLeader = row => row.replica?.consensus.role === 'leader' || isPrimary(row);

function element(tag, attributes, ...children) {
  const isSvg = tag === 'svg' || tag === 'path';
  const node = isSvg ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

const swatch = (gid, kind = '') =>
  element('i', { class: `swatch ${kind}`, style: `--group: ${color(gid)}; --from: ${color(gid)}` });

// Replaces the children only if they differ, so that selected text stays selected.
function fill(parent, children) {
  const isSame = (child, index) => child.isEqualNode(parent.children[index]);
  if (children.length === parent.children.length && children.every(isSame)) return;
  parent.replaceChildren(...children);
}

// Turns the lines of `synod status -o json` into what the page shows.
function parse(text) {
  const rows = text.trim().split('\n').map(line => JSON.parse(line));
  const { state, summary, shards, down, not_reached: notReached } = rows.pop();
  const [verdict, ...findings] = summary.slice(state.length + 2).split('; ');
  const nodes = new Map(), leaders = new Map();
  for (const row of rows.toSorted((a, b) => a.node - b.node)) {
    const node = nodes.get(row.node) ?? { address: row.address, isUp: false, rows: [] };
    const isDown = down ? down.includes(row.node) : row.state === 'down';
    const isUp = down ? !isDown && !notReached.includes(row.node) : node.isUp || row.up;
    const absence = !isDown ? 'not reached' : row.up ? 'failing' : 'down';
    nodes.set(row.node, { ...node, isUp, absence, rows: [...node.rows, row] });
  }
  // A leader that is cut off may not know yet of its successor, which has a higher term.
  const term = row => row.replica?.consensus.term ?? 0;
  for (const row of rows.filter(isLeader).sort((a, b) => term(a) - term(b))) {
    leaders.set(groupOf(row), row.node);
  }
  return { state, verdict, findings, nodes, leaders, rows, shards };
}

function drawVerdict({ state, verdict, findings }) {
  document.title = `${state} · Synod console`;
  $('#state').className = $('#findings').className = TONES[state] ?? 'bad';
  if ($('#state').textContent !== state) $('#state').textContent = state;
  $('#verdict').textContent = verdict;
  // The legend of the shards has a more exact count.
  const shown = findings.filter(text => !text.startsWith('shards moving'));
  fill($('#findings'), shown.map(text => element('li', {}, text)));
}

// Returns a node's use of its memory, as its server with the most data sees it.
function memoryOf(rows) {
  const [memory] = rows.flatMap(row => row.replica?.memory ?? [])
    .sort((a, b) => b.data_bytes - a.data_bytes);
  if (!memory) return '';
  const mib = (used, limit) => `${count(used / 2 ** 20)} of ${count(limit / 2 ** 20)} MiB`;
  const isFull = rows.some(row => row.replica?.is_full);
  return element('small', { class: isFull ? 'memory full' : 'memory' },
    `data ${mib(memory.data_bytes, memory.data_limit_bytes)}`, element('br', {}),
    `resident ${mib(memory.resident_bytes, memory.limit_bytes)}`);
}

function drawNodes({ nodes, leaders }) {
  const leads = row => leaders.get(groupOf(row)) === row.node;
  const replica = row => {
    if (row.group === undefined) {
      const role = isPrimary(row) ? '★ primary' : row.server?.role.toLowerCase() ?? row.role;
      return role ? [element('li', { class: isPrimary(row) ? 'leader' : '' }, role)] : [];
    }
    const fault = row.up && row.state !== 'up' ? row.state : '';
    const isStarting = !row.up && nodes.get(row.node).isUp;
    const note = fault || (isStarting ? 'starting' : row.learner ? 'learner' : '');
    return element('li', { class: fault ? 'bad' : leads(row) ? 'leader' : '' },
      row.group ? swatch(row.group) : '', groupOf(row), note && `: ${note}`,
      leads(row) ? ' ★' : '');
  };
  fill($('#nodes'), [...nodes].map(([id, { address, isUp, absence, rows }]) =>
    element('li', { class: `card node ${!isUp ? 'down' : rows.some(leads) ? 'leader' : ''}` },
      element('b', {}, id),
      element('small', {}, address, isUp ? '' : element('strong', {}, ` ${absence}`)),
      element('ul', {}, ...rows.flatMap(replica)), memoryOf(rows))));
}

// The last known group that served each shard, and the time at which it arrived there.
const places = [];

function drawShards({ owners, moving_from: movingFrom, keys }, now) {
  const arrivals = new Map();
  const cells = owners.map((gid, shard) => {
    const from = movingFrom[shard], before = places[shard];
    if (!before) places[shard] = { gid: from ?? gid };
    else if (!from && before.gid !== gid) {
      places[shard] = { gid, since: before.gid ? now : undefined };
      const text = before.gid ? `moved from group ${before.gid} to ${gid}` : `went to group ${gid}`;
      arrivals.set(text, [...arrivals.get(text) ?? [], shard]);
    }
    // Only a group that has served a read reports its keys.
    const isFailing = gid && !(gid in keys);
    return element('i', {
      class: isFailing ? 'failing' : from ? 'moving' : now - places[shard].since < MOVED_MS ? 'moved' : '',
      style: `--group: ${color(gid)}; --from: ${color(from)}`,
      title: `shard ${shard}: ${from ? `moving from group ${from} to ` : ''}group ${gid || 'none'}`
        + (isFailing ? ', not served' : ''),
    });
  });
  for (const [text, shards] of arrivals) {
    addEvent(`${shards.length > 1 ? `${shards.length} shards` : `shard ${shards[0]}`} ${text}`);
  }
  $('#shards').style.setProperty('--columns', owners.length > 1024 ? 64 : 32);
  fill($('#shards'), cells);
  const group = gid => element('li', {}, swatch(gid), gid ? `group ${gid} ` : 'no group ',
    element('small', {}, plural(owners.filter(owner => owner === gid).length, 'shard'),
      gid in keys ? `, ${plural(keys[gid], 'key')}` : ''));
  const kinds = [['failing', 'not served'], ['moving', 'moving'], ['moved', 'just moved']];
  const marks = kinds.flatMap(([kind, text]) => {
    const marked = cells.filter(cell => cell.className === kind).length;
    return marked ? element('li', {}, swatch(0, kind), `${marked} ${text}`) : [];
  });
  fill($('#legend'), [...[...new Set(owners)].sort((a, b) => a - b).map(group), ...marks]);
}

// Returns the 99th percentile of a histogram in milliseconds, interpolated within its bucket.
function p99(counts) {
  let rank = 0.99 * counts.reduce((sum, it) => sum + it, 0);
  for (const [bucket, inBucket] of counts.entries()) {
    const upper = FIRST_BOUND_MS * 2 ** bucket, lower = bucket ? upper / 2 : 0;
    if (inBucket && rank <= inBucket) return lower + (upper - lower) * rank / inBucket;
    rank -= inBucket;
  }
}

// Returns the load between two surveys on the replicas that hold keys and have answered both.
function measure(before, after) {
  let reads = 0, writes = 0, counts = [];
  const replicas = survey => new Map(survey.rows.filter(row => row.requests && !row.service)
    .map(row => [`${row.group} ${row.node}`, row.requests]));
  const seconds = ({ period }) => period.secs + period.nanos / 1e9;
  const earlier = replicas(before);
  for (const [key, now] of replicas(after)) {
    const then = earlier.get(key), period = then && seconds(now) - seconds(then);
    const added = then?.command_times.counts.map((it, i) => now.command_times.counts[i] - it);
    // A replica that has restarted counts from 0 again.
    if (!(period > 0) || now.queries < then.queries || added.some(it => it < 0)) continue;
    reads += (now.queries - then.queries) / period;
    writes += added.reduce((sum, it) => sum + it) / period;
    counts = added.map((it, i) => it + (counts[i] ?? 0));
  }
  return { reads, writes, p99: p99(counts) };
}

const loads = [];

// Draws one line for each `[field, tone, unit]` of `series`.
function drawChart(figure, series, format, now) {
  const span = Math.min(Math.max(now - (loads[0]?.time ?? now), MIN_SPAN_MS), MAX_SPAN_MS);
  const highest = Math.max(10, ...series.flatMap(([field]) => loads.map(it => it[field] ?? 0)));
  const magnitude = 10 ** Math.floor(Math.log10(highest));
  const top = magnitude * [1, 1.5, 2, 3, 5, 10].find(step => step * magnitude >= highest);
  const path = field => loads.map((load, i) => {
    if (load[field] === undefined) return '';
    const point = `${100 - 100 * (now - load.time) / span},${100 - 100 * load[field] / top}`;
    return loads[i - 1]?.[field] === undefined ? `M${point}h0` : `L${point}`;
  }).join('');
  const latest = field => loads.at(-1)?.[field] === undefined ? '–' : format(loads.at(-1)[field]);
  figure.replaceChildren(
    element('figcaption', {}, ...series.map(([field, tone, unit]) =>
      element('span', { class: tone }, element('b', {}, latest(field)), ` ${unit}`))),
    element('small', {}, format(top)),
    element('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': true },
      ...series.map(([field, tone]) => element('path', { class: tone, d: path(field) }))),
    element('small', {}, element('span', {}, `${count(span / 1000)} s ago`), 'now'));
}

function addEvent(text, tone = '') {
  const time = element('time', {}, new Date().toLocaleTimeString('en-GB'));
  $('#events').prepend(element('li', { class: tone }, time, element('span', {}, text)));
  $('#events').children[MAX_EVENTS]?.remove();
}

// The last known leader of each group.
const lastLeaders = new Map();

function addEvents(before, after) {
  // A survey that has reached no node says nothing about single ones.
  if (before.nodes.size && after.nodes.size) {
    for (const id of before.nodes.keys()) if (!after.nodes.has(id)) addEvent(`node ${id} has left`);
    for (const [id, { isUp, absence, rows }] of after.nodes) {
      const old = before.nodes.get(id);
      if (!old) addEvent(`node ${id} has joined`);
      else if (isUp && !old.isUp) addEvent(`node ${id} is back`, 'good');
      else if (!isUp && (old.isUp || old.absence !== absence)) {
        addEvent(`node ${id} is ${absence}`, 'bad');
      }
      const isNew = row => row.group && old?.rows.every(other => other.group !== row.group);
      for (const row of rows.filter(isNew)) addEvent(`node ${id} has joined ${groupOf(row)}`);
    }
  }
  for (const [id] of after.nodes) {
    const hasWon = group => after.leaders.get(group) === id && lastLeaders.get(group) !== id;
    const won = [...after.leaders.keys()].filter(hasWon);
    if (won.length) addEvent(`node ${id} leads ${won.join(', ')}`);
  }
  if (before.state !== after.state) {
    addEvent(`the verdict is now: ${after.state}`, TONES[after.state] ?? 'bad');
  }
}

let previous = { nodes: new Map(), rows: [] };

function show(survey) {
  const now = performance.now();
  drawVerdict(survey);
  drawNodes(survey);
  // While no shardmaster answers, the shards are where they last were.
  const owners = survey.shards?.owners.length ? survey.shards.owners : places.map(it => it.gid);
  if (survey.shards && owners.length) {
    $('#sharding').hidden = false;
    drawShards({ ...survey.shards, owners }, now);
  }
  addEvents(previous, survey);
  survey.leaders.forEach((id, group) => lastLeaders.set(group, id));
  if (previous.rows.length) loads.push({ time: now, ...measure(previous, survey) });
  while (now - loads[0]?.time > MAX_SPAN_MS) loads.shift();
  // A primary/backup store does not count its requests.
  if (survey.rows.some(row => row.requests)) $('#load').hidden = false;
  const rates = [['reads', 'reads', 'reads/s'], ['writes', 'writes', 'writes/s']];
  drawChart($('#rate'), rates, count, now);
  drawChart($('#latency'), [['p99', 'writes', 'p99 of writes']], millis, now);
  previous = survey;
}

async function poll(lastText) {
  let text = lastText, failure = '';
  try {
    const options = { cache: 'no-store', signal: AbortSignal.timeout(TIMEOUT_MS) };
    const reply = await fetch(new URL('v1/status', location.origin + location.pathname), options);
    if (reply.ok) text = await reply.text();
    else failure = `The server answers ${reply.status}: ${await reply.text()}`;
  } catch {
    failure = `${location.host} does not answer, so this page is out of date. Try another node.`;
  }
  setTimeout(poll, POLL_MS, text);
  $('#notice').hidden = !failure;
  $('#notice').textContent = failure;
  // The server repeats a survey for up to a second.
  if (text !== lastText) show(parse(text));
}

poll();
