// The markup of the page, and helpers that the other files share. These are classic scripts, since
// a browser loads no modules from a file.
"use strict";

document.body.insertAdjacentHTML("beforeend", `
<header>
  <h1><a>Synod lab</a></h1>
  <span id="title"></span>
  <nav class="live">
    <select id="layers" aria-label="New run"></select>
    <select id="guided" aria-label="Guided runs"></select>
    <select id="mutants" aria-label="Break a rule"></select>
    <button id="share">Copy link</button>
    <button id="save">Save as test</button>
  </nav>
  <button popovertarget="legend" aria-label="Explain the symbols">?</button>
  <button id="theme" aria-label="Switch between light and dark">◐</button>
</header>
<div id="transport">
  <button id="first" aria-label="First event" title="First event (Home)">|◀</button>
  <button id="back" aria-label="Step back" title="Step back (←)">◀</button>
  <button id="play" title="Play or pause (p)">Play</button>
  <button id="forward" aria-label="Step forward" title="Step forward (→)">▶</button>
  <select id="speed" aria-label="Speed">
    <option value="1800">slow</option><option value="900" selected>normal</option>
    <option value="300">fast</option><option value="30">fastest</option>
  </select>
  <input id="position" type="range" min="0" aria-label="Position in the run">
  <span id="clock"></span>
</div>
<p id="notice" role="status" hidden></p>
<main>
  <div class="column">
    <p id="headline" aria-hidden="true"></p>
    <section id="stage" aria-label="Nodes and messages">
      <div id="areas"></div><svg aria-hidden="true"></svg>
    </section>
    <section id="nodes" aria-label="The state of each node"></section>
    <section id="timeline" aria-label="Timeline"><svg aria-hidden="true"></svg></section>
  </div>
  <div class="column">
    <section id="violation" class="card" role="alert" hidden></section>
    <section id="event" class="card" aria-live="polite"></section>
    <section id="guide" class="card" aria-live="polite" hidden></section>
    <section id="selection" class="card" hidden></section>
    <section id="mutant" class="card" hidden></section>
    <section id="interfere" class="card live">
      <h2>Clients and faults</h2>
      <div id="actions" class="buttons"></div>
      <form id="command" class="buttons">
        <input aria-label="Command" placeholder="a command, such as: crash n1" spellcheck="false">
        <button>Run</button>
      </form>
      <p class="muted">Select a node or a link to cause a fault.</p>
    </section>
    <section id="next" class="card live">
      <h2>Pick the next event</h2>
      <ul></ul>
      <label><input id="routine" type="checkbox"> show routine events, such as heartbeats</label>
    </section>
    <section id="branches" class="card" hidden></section>
    <details id="text" class="card live">
      <summary>The run as text</summary>
      <textarea rows="8" aria-label="The run as text" spellcheck="false"></textarea>
      <button>Run this text</button>
    </details>
  </div>
</main>
<ul id="legend" class="card" popover>
  <li>★ a leader or a primary
  <li><span class="unsynced">◌</span> a sync is running
  <li>✓ a message that agrees, ✗ one that refuses
  <li>● a routine message, such as a heartbeat
  <li>In the timeline, a bar marks a leader or a waiting client, and dots a node that is down.
  <li>A shard shows up to two sessions and two votes. It records a no vote as “aborted”.
  <li>T1.2 is transaction 2 of client 1.
  <li>A group shows the state of its most advanced replica. Select a node to see the logs.
</ul>
<dialog id="dialog"><form method="dialog">
  <label>Name of the test <input required pattern="[\\w\\-]+"></label>
  <button value="save">Save</button> <button formnovalidate>Cancel</button>
</form></dialog>`);

const $ = selector => document.querySelector(selector);

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node[name] = value;
    else if (value !== false && value != null) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter(Boolean));
  return node;
}

// Creates an element. Text is never parsed as markup.
const html = (tag, attributes, ...children) =>
  fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const button = (text, onclick, attributes) => html("button", { onclick, ...attributes }, text);

// Gives an element these children, but keeps the nodes that it has where they fit. Little changes
// between two frames, and the browser lays out only what is new.
function update(parent, children) {
  children.forEach((child, i) => {
    const old = parent.childNodes[i];
    if (!old) return parent.append(child);
    if (!child.cloneNode?.().isEqualNode(old.cloneNode())) return old.replaceWith(child);
    old.onclick = child.onclick;
    update(old, [...child.childNodes]);
  });
  while (parent.childNodes[children.length]) parent.lastChild.remove();
}

// Replaces the contents of an element, and hides it if there are none. If the focus was inside, it
// goes to the button at the same place, so that a key can be pressed again.
function show(selector, ...children) {
  const parent = $(selector), buttons = () => [...parent.querySelectorAll("button:enabled")];
  const focused = buttons().indexOf(document.activeElement);
  update(parent, children.flat().filter(Boolean));
  parent.hidden = !parent.firstChild;
  if (focused >= 0) (buttons()[focused] ?? buttons().at(-1))?.focus({ preventScroll: true });
}

const nameOf = node => `n${node.id}`;
const milliseconds = nanoseconds => `${(nanoseconds / 1e6).toFixed(1)} ms`;
// Shortens the encoded bytes in `Debug` text to their printable parts.
const legible = text => text.replace(/(\\x[0-9a-f]{2}|\\0)+/g, "·");
// A symbol for each tone of a message, so that color is not the only cue.
const TONES = { request: "", yes: "✓ ", no: "✗ " };
