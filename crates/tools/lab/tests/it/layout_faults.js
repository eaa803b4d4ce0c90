// Lists the faults of the layout in each frame of the open run, by measuring what the page has drawn.
{
  const PROJECTOR_WIDTH = 1280, MIN_FONT_PIXELS = 13, SAMPLE_PIXELS = 4;
  const faults = [], report = text => faults.push(`${state.index}: ${text}`);
  const all = selector => [...document.querySelectorAll(selector)];
  const boxes = selector => all(selector).map(it => [it, it.getBoundingClientRect()]);

  const checkOverlaps = () => boxes(".node, .client, .message:not([inert]), .shard")
    .forEach(([first, a], i, list) => list.slice(i + 1)
      .filter(([, b]) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom)
      .forEach(([second]) => report(`${first.textContent} overlaps ${second.textContent}`)));

  const checkArrows = () => {
    const origin = $("#stage > svg").getBoundingClientRect(), parties = boxes(".node, .client");
    for (const arrow of all(".arrow polyline")) {
      const corners = [...arrow.points], points = corners.slice(1).flatMap((b, i) => {
        const a = corners[i], length = Math.ceil(Math.hypot(b.x - a.x, b.y - a.y) / SAMPLE_PIXELS);
        return Array.from({ length }, (_, step) =>
          ["x", "y"].map(axis => origin[axis] + a[axis] + (b[axis] - a[axis]) * step / length));
      });
      for (const [party, box] of parties) {
        const norm = party.matches(".node") ? Math.hypot : Math.max;
        const isInside = ([x, y]) =>
          norm(Math.abs((x - box.x) / box.width - .5), Math.abs((y - box.y) / box.height - .5)) < .5;
        // An arrow begins in its sender.
        if (!isInside(points[0]) && points.some(isInside)) report(`an arrow crosses ${party.textContent}`);
      }
    }
  };

  const checkFit = () => all("html, main > .column, #areas, .contents, .client small")
    .filter(it => it.scrollHeight > it.clientHeight + 1 || it.scrollWidth > it.clientWidth + 1)
    .forEach(it => report(`${it.id || it.className || it.tagName} is too small for its contents`));

  const checkFonts = () => all("main *")
    .filter(it => parseFloat(getComputedStyle(it).fontSize) < MIN_FONT_PIXELS)
    .forEach(it => report(`${it.textContent} is too small to read`));

  document.body.style.setProperty("--move", "0s");
  state.frames.forEach((frame, index) => {
    seek(index);
    checkOverlaps();
    checkArrows();
    if (document.documentElement.scrollWidth > innerWidth) report("too wide");
    if (innerWidth < PROJECTOR_WIDTH) return;
    checkFit();
    frame.guide?.choices.forEach((_, i) => {
      all(".choice")[i].click();
      checkFit();
    });
    if (frame.guide || frame.violation) checkFonts();
  });
  faults;
}
