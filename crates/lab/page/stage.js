// Draws the nodes, the clients, the links and the messages in flight.
"use strict";

const Stage = (() => {
  const stage = $("#stage"), elements = new Map();
  const NODE_RADIUS = 27, LABEL_HEIGHT = 24, NARROW_WIDTH = 620;

  // Returns the place of each node and client, the box of each group, and the height of the stage.
  function arrange(frame, clients, width) {
    const places = new Map(), boxes = [], isNarrow = width < NARROW_WIDTH;
    const groups = Map.groupBy(frame.nodes, node => node.group);
    const ring = (nodes, { x, y, w, h }, margin) => nodes.forEach((node, i) => {
      // Three nodes fill the box as a triangle. Other numbers stand on an ellipse.
      const angle = 2 * Math.PI * (i + (nodes.length % 2 ? 0 : .5)) / nodes.length;
      const [u, v] = nodes.length === 3 ? [[0, -1], [-1, 1], [1, 1]][i]
        : nodes.length === 1 ? [0, 0] : [-Math.sin(angle), -Math.cos(angle)];
      const stretch = nodes.length === 4 ? Math.SQRT2 : 1;
      places.set(nameOf(node), {
        x: x + w / 2 + u * stretch * (w / 2 - margin), y: y + h / 2 + v * stretch * (h / 2 - 44),
      });
    });
    const line = (x, y, dx, dy) => clients.forEach(({ name }, i) => {
      const share = (i + .5) / clients.length;
      places.set(name, { x: x + dx * share, y: y + dy * share });
    });
    if (groups.size === 1) {
      const height = isNarrow ? 340 : 330;
      if (isNarrow) line(0, 34, width, 0); else line(84, 0, 0, height);
      const box = isNarrow ? { x: 0, y: 84, w: width, h: 252 }
        : { x: 250, y: 4, w: Math.min(width - 250, 620), h: height - 8 };
      ring(frame.nodes, box, 66);
      return { places, boxes, height };
    }
    // The groups stand in a grid. The clients have its first cell, or a row above it if it is narrow.
    const gap = isNarrow ? 8 : 120, w = (width - gap - 8) / 2, h = 172, pitch = h + 38;
    line(0, 34, isNarrow ? width : w + gap / 2, 0);
    const [master, ...others] = groups;
    (isNarrow ? [...others, master] : [master, ...others]).forEach(([name, nodes], i) => {
      const cell = isNarrow ? i : i + 1, top = isNarrow ? 116 : 4;
      const box = { name, x: 4 + cell % 2 * (w + gap), y: top + (cell >> 1) * pitch, w, h };
      boxes.push(box);
      ring(nodes, box, isNarrow ? 38 : 80);
    });
    return { places, boxes, height: boxes.at(-1).y + h + 4 };
  }

  // Returns the element for `key`, and creates it at `origin` if it is new.
  function element(key, tag, origin, seen) {
    seen.add(key);
    if (!elements.has(key)) {
      elements.set(key, stage.appendChild(html(tag, {})));
      moveTo(elements.get(key), origin);
    }
    return elements.get(key);
  }

  const moveTo = (node, { x, y }) => node.style.translate = `calc(${x}px - 50%) calc(${y}px - 50%)`;
  const between = (a, b, share) => ({ x: a.x + (b.x - a.x) * share, y: a.y + (b.y - a.y) * share });
  const ends = (a, b) => ({ x1: a.x, y1: a.y, x2: b.x, y2: b.y });

  // Returns the free place for a label that is closest to `share` of the way from `a` to `b`.
  function findPlace(a, b, share, w, taken, width, height) {
    let best = null;
    for (let step = 0; step <= 20; step++) for (let dy = -130; dy <= 130; dy += 13) {
      const point = between(a, b, step / 20);
      const x = Math.min(Math.max(point.x, w / 2 + 2), width - w / 2 - 2), y = point.y + dy;
      const overlaps = taken.filter(it => Math.abs(it.x - x) < (it.w + w) / 2 + 2
        && Math.abs(it.y - y) < (it.h + LABEL_HEIGHT) / 2 + 1).length;
      const isOutside = y < LABEL_HEIGHT / 2 || y > height - LABEL_HEIGHT / 2;
      const cost = 1000 * (overlaps + 9 * isOutside) + 100 * Math.abs(step / 20 - share)
        + 2 * Math.abs(dy);
      if (!best || cost < best.cost) best = { x, y, w, h: LABEL_HEIGHT, cost };
    }
    return best;
  }

  function drawLinks(frame, places, select) {
    const isCut = (a, b) => frame.cuts.some(cut => cut.includes(a.id) && cut.includes(b.id));
    const pairs = frame.nodes.flatMap((a, i) => frame.nodes.slice(i + 1).map(b => [a, b]));
    return pairs.filter(([a, b]) => a.group === b.group).map(([a, b]) => {
      const [from, to] = [a, b].map(node => places.get(nameOf(node)));
      // Not in the middle, where links cross.
      const { x, y } = between(from, to, .4), link = `${nameOf(a)} ${nameOf(b)}`;
      return svg("g", { class: `link ${isCut(a, b) ? "cut" : ""}`, "data-link": link,
        onclick: () => select({ link }) },
        svg("line", { class: "target", ...ends(from, to) }), svg("line", ends(from, to)),
        isCut(a, b) && svg("text", { x, y }, "✕"));
    });
  }

  function drawParties(frame, clients, places, seen, selection, select) {
    for (const node of frame.nodes) {
      const name = nameOf(node), shown = element(name, "button", places.get(name), seen);
      const isLeader = node.is_up && node.is_leader;
      const role = node.is_up ? node.role.split(",")[0] : "down";
      shown.className = ["node", isLeader && "leader", !node.is_up && "down",
        node.unsynced && "syncing", frame.event.actor === name && "actor",
        selection.node === node.id && "selected"].filter(Boolean).join(" ");
      shown.onclick = () => select({ node: node.id });
      shown.replaceChildren(html("b", {}, isLeader ? "★ " : node.is_up ? "" : "✕ ", name),
        html("small", {}, role), html("i", {}, node.faults[0]));
      moveTo(shown, places.get(name));
    }
    for (const { name, activity, is_busy, is_down } of clients) {
      const shown = element(name, "div", places.get(name), seen);
      shown.className = `client ${is_down ? "down" : ""} ${frame.event.actor === name ? "actor" : ""}`;
      shown.replaceChildren(html("b", {}, name.length < 4 ? `client ${name}` : name),
        html("small", {}, is_down ? "✕ down" : `${activity ?? ""}${is_busy ? " …" : ""}`));
      moveTo(shown, places.get(name));
    }
  }

  // `others` are further senders, such as the operator. `select` is told what the reader clicks.
  function draw(frame, others, selection, select) {
    const width = stage.clientWidth, seen = new Set();
    const clients = frame.clients.concat(others.map(name => ({ name })));
    const { places, boxes, height } = arrange(frame, clients, width);
    stage.style.height = `${height}px`;
    const row = boxes.length && width >= NARROW_WIDTH ? width / 2 : width;
    stage.style.setProperty("--client", `${Math.min(124, row / clients.length - 4)}px`);
    drawParties(frame, clients, places, seen, selection, select);
    const size = name => ({ w: elements.get(name).offsetWidth, h: elements.get(name).offsetHeight });
    const taken = [...places].map(([name, place]) => ({ ...place, ...size(name) }));
    taken.push(...boxes.map(({ x, y }) => ({ x: x + 45, y: y + 12, w: 90, h: 20 })));
    const shapes = boxes.flatMap(({ name, x, y, w, h }) => [
      svg("rect", { class: "group", x, y, width: w, height: h, rx: 12 }),
      svg("text", { class: "name", x: x + 8, y: y + 16 }, w < 200 ? name.replace("shard", "") : name),
    ]).concat(drawLinks(frame, places, select));

    for (const event of frame.pending.filter(event => event.message)) {
      const { from, to, sent, text, tone, is_routine } = event.message;
      const [a, b] = [places.get(from), places.get(to)];
      if (!a || !b || a === b) continue;
      const progress = Math.min(1, Math.max(0, (frame.at - sent) / (event.due - sent || 1)));
      const share = .4 + .3 * progress;
      if (is_routine) {
        const { x, y } = between(a, b, share);
        shapes.push(svg("circle", { class: "routine", cx: x, cy: y, r: 3.5 }));
        continue;
      }
      const shown = element(event.id, "button", a, seen);
      shown.className = `message ${tone}`;
      shown.textContent = TONES[tone] + text;
      shown.title = event.name;
      shown.onclick = () => select({ message: event });
      shown.destination = b;
      const place = findPlace(a, b, share, shown.offsetWidth, taken, width, height);
      taken.push(place);
      moveTo(shown, place);
      // The arrow leads from the sender through the label to the edge of the receiver.
      const distance = Math.hypot(b.x - place.x, b.y - place.y);
      const { w, h } = size(to), isClient = clients.some(client => client.name === to);
      const edge = isClient ? Math.min(w / 2 / Math.abs(b.x - place.x), h / 2 / Math.abs(b.y - place.y))
        * distance : NODE_RADIUS + 6;
      const tip = between(b, place, (edge + 3) / distance);
      const angle = Math.atan2(b.y - place.y, b.x - place.x) * 180 / Math.PI;
      shapes.push(svg("g", { class: `arrow ${tone}` },
        svg("path", { d: `M${a.x} ${a.y}L${place.x} ${place.y}L${tip.x} ${tip.y}` }),
        svg("polygon", { points: "2,0 -10,-5 -10,5",
          transform: `translate(${tip.x} ${tip.y}) rotate(${angle})` })));
    }
    stage.firstChild.replaceChildren(...shapes);

    for (const [key, gone] of [...elements].filter(([key]) => !seen.has(key))) {
      elements.delete(key);
      if (key !== frame.event.delivered) { gone.remove(); continue; }
      gone.inert = true;
      gone.style.opacity = 0;
      moveTo(gone, gone.destination);
      Promise.allSettled(gone.getAnimations().map(it => it.finished)).then(() => gone.remove());
    }
  }

  return { draw };
})();
