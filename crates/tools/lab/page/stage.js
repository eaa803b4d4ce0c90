// Draws the groups with their shards and locks, the nodes, the clients and the messages in flight.
"use strict";

const Stage = (() => {
  const stage = $("#stage"), elements = new Map();
  // In pixels. An arrow stays `CLEARANCE` away from all that it passes.
  const NODE_RADIUS = 33, CLEARANCE = 6, MAX_CLIENT_WIDTH = 140, SEARCH_STEP = 14;
  // What a label's place costs, in pixels of distance from its best place.
  const OVERLAP_COST = 10000, CROSSING_COST = 1000, TEXT_CROSSING_COST = 40;

  const lockLines = ({ name, holders, waiters }) => [
    ...holders.map(holder => html("div", { class: "holder" }, `${name} locked by ${holder}`)),
    ...waiters.map(waiter => html("div", { class: "waiter" }, `${waiter} waits for ${name}`)),
  ];

  const VOTES = { yes: "✓ voted yes on", committed: "✓ committed", aborted: "✗ aborted" };

  function shardCard({ id, phase, to, entries, locks, sessions = [], votes = [] }) {
    const text = { serving: "serving", outgoing: "serving, moving out",
      incoming: "moving in, not serving", frozen: `frozen for ${to}` }[phase];
    return html("div", { class: `shard ${phase}` },
      html("div", {}, html("b", {}, `shard ${id}`), html("code", {}, entries.join(", ") || "empty")),
      html("small", {}, text), sessions.map(line => html("div", { class: "record" }, line)),
      votes.map(({ txn, state }) => html("div", { class: `record ${state}` }, `${VOTES[state]} ${txn}`)),
      locks.flatMap(lockLines));
  }

  // A shard has the same row in each group, so that its copies stand side by side.
  const shardRows = (shards, length) => Array.from({ length }, (_, id) =>
    html("div", { class: "copies" }, shards.filter(shard => shard.id === id).map(shardCard)));

  // Draws a box for each group, with an empty area for its nodes. The style sheet places them.
  function drawAreas(groups, hasLocks) {
    const ids = [...groups.values()].flat().flatMap(node => node.shards ?? []).map(shard => shard.id);
    // Three groups fit side by side only if each has a single node.
    const isWide = groups.size > 3 && [...groups.values()].every(nodes => nodes.length === 1);
    const box = ([name, nodes]) => {
      const { state, shards = [], locks = [] } = nodes.reduce((a, b) =>
        (b.is_up - a.is_up || b.applied - a.applied || b.is_leader - a.is_leader) > 0 ? b : a);
      return html("div", { class: `group ${name === "shardmaster" ? "master" : ""}`,
        style: `--nodes: ${nodes.length}` },
      name && html("h2", {}, name, " ", html("small", {}, state[0])),
      html("div", { class: "area" }),
      name && html("div", { class: "contents" }, shardRows(shards, Math.max(-1, ...ids) + 1),
        state.slice(1).map(line => html("div", {}, line))),
      hasLocks && html("div", { class: "contents" }, html("h2", {}, "Locks"),
        locks.map(lock => html("div", { class: "lock" }, lockLines(lock)))));
    };
    $("#areas").className = isWide ? "sharded wide" : groups.size > 1 ? "sharded" : "single";
    show("#areas", html("div", { class: "clients" }), [...groups].map(box));
  }

  // Returns the center and the size of an element, on the stage.
  function measure(element) {
    const origin = stage.getBoundingClientRect();
    const { x, y, width: w, height: h } = element.getBoundingClientRect();
    return { x: x - origin.x + w / 2, y: y - origin.y + h / 2, w, h };
  }

  // Returns the place of each node and client. The nodes of a group stand on an arc that is open
  // toward those who send to them, so that most arrows can be straight.
  function arrange(groups, clients) {
    const places = new Map(), areas = stage.querySelectorAll(".area");
    [...groups.values()].forEach((nodes, group) => {
      const { x, y, w, h } = measure(areas[group]), margin = NODE_RADIUS + CLEARANCE;
      const opening = getComputedStyle(areas[group]).getPropertyValue("--opening");
      nodes.forEach((node, i) => {
        const even = nodes.length > 1 ? 2 * i / (nodes.length - 1) - 1 : 0;
        const depth = nodes.length > 1 || groups.size === 1 ? 1 - 2 * even ** 2 : 0;
        // A deep arc has room to move its inner nodes apart.
        const along = groups.size > 1 ? even : Math.cbrt(even);
        const [u, v] = { left: [depth, along], right: [-depth, along], top: [along, depth] }[opening];
        places.set(nameOf(node), { x: x + u * (w / 2 - margin), y: y + v * (h / 2 - margin), isRound: true });
      });
    });
    const { x, y, w, h } = measure($(".clients")), isRow = w > h;
    const pitch = isRow ? Math.min(w / clients.length, MAX_CLIENT_WIDTH + CLEARANCE) : h / clients.length;
    stage.style.setProperty("--client", `${isRow ? pitch - CLEARANCE : MAX_CLIENT_WIDTH}px`);
    clients.forEach(({ name }, i) => {
      const offset = (i - (clients.length - 1) / 2) * pitch;
      places.set(name, isRow ? { x: x + offset, y } : { x, y: y + offset });
    });
    return places;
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
  const distance = (a, b) => Math.sqrt((a.x - b.x) ** 2 + (a.y - b.y) ** 2);

  // Returns whether the line from `a` to `b` comes too close to a node or a box.
  function crosses(a, b, it) {
    const dx = b.x - a.x, dy = b.y - a.y;
    if (it.isRound) {
      const share = ((it.x - a.x) * dx + (it.y - a.y) * dy) / (dx * dx + dy * dy);
      return distance(between(a, b, Math.min(1, Math.max(0, share))), it) < it.w / 2 + CLEARANCE;
    }
    // They are apart if they are so along the x axis, the y axis or the line's normal.
    const x = a.x + dx / 2 - it.x, y = a.y + dy / 2 - it.y;
    const w = it.w / 2 + CLEARANCE, h = it.h / 2 + CLEARANCE, { abs } = Math;
    return abs(x) < w + abs(dx) / 2 && abs(y) < h + abs(dy) / 2
      && abs(x * dy - y * dx) < w * abs(dy) + h * abs(dx);
  }

  // Returns the place of a label, which is also the bend of its arrow: near `share` of the way from
  // `a` to `b`, but so that neither the label nor the arrow touches what is `taken`.
  function findPlace(a, b, share, { w, h }, taken, bounds) {
    const ideal = between(a, b, share);
    let best = { ...ideal, w, h, cost: Infinity };
    const consider = (x, y) => {
      if (x < w / 2 || x > bounds.w - w / 2 || y < h / 2 || y > bounds.h - h / 2) return;
      const place = { x, y };
      let cost = distance(place, ideal) / 2 + distance(a, place) + distance(place, b);
      for (const it of taken) {
        if (cost >= best.cost) return;
        // The head of the arrow needs room before the receiver.
        const gap = it === b ? 2 * CLEARANCE : 2;
        if (Math.abs(it.x - x) < (it.w + w) / 2 + gap && Math.abs(it.y - y) < (it.h + h) / 2 + gap) {
          cost += OVERLAP_COST;
        } else if (it !== a && crosses(a, place, it) || it !== b && crosses(place, b, it)) {
          cost += it.isText ? TEXT_CROSSING_COST : CROSSING_COST;
        }
      }
      if (cost < best.cost) best = { x, y, w, h, cost, isText: true };
    };
    consider(ideal.x, ideal.y);
    for (let x = ideal.x % SEARCH_STEP; x < bounds.w; x += SEARCH_STEP) {
      for (let y = ideal.y % SEARCH_STEP; y < bounds.h; y += SEARCH_STEP) consider(x, y);
    }
    return best;
  }

  function drawLinks(frame, places, select) {
    const isCut = (a, b) => frame.cuts.some(cut => cut.includes(a.id) && cut.includes(b.id));
    const pairs = frame.nodes.flatMap((a, i) => frame.nodes.slice(i + 1).map(b => [a, b]));
    // Between groups, only a cut link of two leaders is drawn.
    const isDrawn = ([a, b]) => a.group === b.group || a.is_leader && b.is_leader && isCut(a, b);
    return pairs.filter(isDrawn).map(([a, b]) => {
      const [from, to] = [a, b].map(node => places.get(nameOf(node)));
      // Not in the middle, where links cross.
      const { x, y } = between(from, to, .3), link = `${nameOf(a)} ${nameOf(b)}`;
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
      shown.onclick = () => select(selection.node === node.id ? {} : { node: node.id });
      update(shown, [html("b", {}, isLeader ? "★ " : node.is_up ? "" : "✕ ", name),
        html("small", {}, role), html("i", {}, node.faults[0])]);
      moveTo(shown, places.get(name));
    }
    for (const { name, activity, is_busy, is_down } of clients) {
      const shown = element(name, "div", places.get(name), seen);
      shown.className = `client ${is_down ? "down" : ""} ${frame.event.actor === name ? "actor" : ""}`;
      update(shown, [html("b", {}, name.length < 4 ? `client ${name}` : name),
        html("small", {}, is_down ? "✕ down" : `${activity ?? ""}${is_busy ? " …" : ""}`)]);
      moveTo(shown, places.get(name));
    }
  }

  // `others` are further senders, such as the operator. `select` is told what the reader clicks.
  function draw(frame, others, hasLocks, selection, select) {
    const groups = Map.groupBy(frame.nodes, node => node.group), seen = new Set();
    // From the middle, the operator reaches the shardmaster between the groups.
    const clients = frame.clients.toSpliced(frame.clients.length / 2, 0, ...others.map(name => ({ name })));
    drawAreas(groups, hasLocks);
    const places = arrange(groups, clients);
    drawParties(frame, clients, places, seen, selection, select);
    places.forEach((place, name) => Object.assign(place, measure(elements.get(name))));
    const texts = [...stage.querySelectorAll(".contents, h2")].map(it => ({ ...measure(it), isText: true }));
    const taken = [...places.values(), ...texts], bounds = measure(stage);
    const shapes = drawLinks(frame, places, select);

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
      const place = findPlace(a, b, share, measure(shown), taken, bounds);
      taken.push(place);
      moveTo(shown, place);
      // The arrow leads from the sender through the label to the edge of the receiver.
      const length = distance(place, b);
      const edge = b.isRound ? b.w / 2
        : Math.min(b.w / 2 / Math.abs(b.x - place.x), b.h / 2 / Math.abs(b.y - place.y)) * length;
      const tip = between(b, place, (edge + CLEARANCE) / length);
      const angle = Math.atan2(b.y - place.y, b.x - place.x) * 180 / Math.PI;
      shapes.push(svg("g", { class: `arrow ${tone}` },
        svg("polyline", { points: [a, place, tip].map(({ x, y }) => `${x},${y}`).join(" ") }),
        svg("polygon", { points: "5,0 -9,-6 -9,6",
          transform: `translate(${tip.x} ${tip.y}) rotate(${angle})` })));
    }
    update($("#stage > svg"), shapes);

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
