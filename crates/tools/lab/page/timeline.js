// Draws the latest events as a diagram: a row for each client and each node or group, and a line for
// each message. Events are evenly spaced, since their times differ by orders of magnitude.
"use strict";

function drawTimeline(frames, index, others, width, goTo) {
  const [LEFT, ROW, COLUMN] = [92, 17, 22], picture = $("#timeline svg");
  const count = Math.floor((width - LEFT) / COLUMN);
  const first = Math.max(0, index + 1 - count), shown = frames.slice(first, index + 1);
  const { clients, nodes } = frames[index];
  const rowOf = name => nodes.find(node => nameOf(node) === name)?.group || name;
  const names = [...new Set([...clients.map(it => it.name), ...others, ...nodes.map(nameOf).map(rowOf)])];
  const x = i => LEFT + (i + .5) * COLUMN, y = name => (names.indexOf(rowOf(name)) + .5) * ROW;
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
    if (message && names.includes(rowOf(message.from))) {
      above.push(svg("line", { class: `sent ${message.tone}`,
        x1: x(sent), y1: y(message.from), x2: x(i), y2: y(message.to) }));
    }
    for (const { id, message } of frame.pending) {
      if (message && !message.is_routine && !sentIn.has(id)) sentIn.set(id, [i, message]);
    }
    if (names.includes(rowOf(actor)) && !frame.guide) {
      above.push(frame.violation ? svg("text", { class: "violation", x: x(i), y: y(actor) + 6 }, "✗")
        : svg("circle", { cx: x(i), cy: y(actor), r: 3.5 }));
    }
    above.push(svg("rect", { class: first + i === index ? "column now" : "column",
      x: x(i) - COLUMN / 2, width: COLUMN, height, onclick: () => goTo(first + i) },
    svg("title", {}, sentence)));
  });
  picture.setAttribute("height", height);
  update(picture, [svg("g", {}, below), svg("g", {}, above)]);
}
