// Draws the latest events as a diagram: a row for each node and client, and an arrow for each
// message. Events are evenly spaced, since their times differ by orders of magnitude.
"use strict";

function drawTimeline(frames, index, others, goTo) {
  const [LEFT, ROW, COLUMN] = [62, 19, 22], picture = $("#timeline svg");
  const width = $("#timeline").clientWidth, count = Math.floor((width - LEFT) / COLUMN);
  const first = Math.max(0, index + 1 - count), shown = frames.slice(first, index + 1);
  // Of a large store, only the nodes that take part have a row.
  const { clients, nodes } = frames[index], actors = new Set(shown.map(it => it.event.actor));
  const isShown = node => nodes.length < 7 || actors.has(nameOf(node)) || node.is_leader || !node.is_up;
  const names = [...clients.map(it => it.name), ...others, ...nodes.filter(isShown).map(nameOf)];
  const x = i => LEFT + (i + .5) * COLUMN, y = name => (names.indexOf(name) + .5) * ROW;
  const height = names.length * ROW, sentIn = new Map(), [below, above] = [[], []];
  for (const name of names) {
    below.push(svg("text", { x: 0, y: y(name) + 4 }, name),
      svg("line", { class: "lane", x1: LEFT, x2: width, y1: y(name), y2: y(name) }));
  }
  shown.forEach((frame, i) => {
    const span = (name, kind) => names.includes(name) && below.push(svg("line",
      { class: kind, x1: x(i), x2: Math.min(x(i + 1), width), y1: y(name), y2: y(name) }));
    frame.clients.filter(it => it.is_busy && !it.is_down).forEach(it => span(it.name, "busy"));
    frame.clients.filter(it => it.is_down).forEach(it => span(it.name, "down"));
    frame.nodes.filter(it => !it.is_up || it.is_leader)
      .forEach(it => span(nameOf(it), it.is_up ? "leads" : "down"));
    const { actor, delivered, sentence } = frame.event, [sent, message] = sentIn.get(delivered) ?? [];
    if (message && names.includes(message.from)) {
      above.push(svg("line", { class: `sent ${message.tone}`,
        x1: x(sent), y1: y(message.from), x2: x(i), y2: y(message.to) }));
    }
    for (const { id, message } of frame.pending) {
      if (message && !message.is_routine && !sentIn.has(id)) sentIn.set(id, [i, message]);
    }
    if (names.includes(actor) && !frame.guide) {
      above.push(frame.violation ? svg("text", { class: "violation", x: x(i), y: y(actor) + 6 }, "✗")
        : svg("circle", { cx: x(i), cy: y(actor), r: 3.5 }));
    }
    above.push(svg("rect", { class: first + i === index ? "column now" : "column",
      x: x(i) - COLUMN / 2, width: COLUMN, height, onclick: () => goTo(first + i) },
    svg("title", {}, sentence)));
  });
  picture.setAttribute("height", height);
  picture.replaceChildren(...below, ...above);
}
