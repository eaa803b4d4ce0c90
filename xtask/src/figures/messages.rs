//! Draws a diagram of messages: a vertical *lane* for each node or group, with time going down.

use anyhow::{Result, ensure};

use super::{
    Figure,
    run::{Message, Row},
    svg::{LINE, Svg, wrap},
};

/// The width of an image, in pixels. It fits the text of the book and of a code host.
const WIDTH: usize = 780;
/// The space between two rows, in pixels.
const GAP: usize = 10;

struct Lane<'a> {
    title: &'a str,
    members: Vec<&'a str>,
    x: usize,
}

impl<'a> Lane<'a> {
    fn new(text: &'a str, x: usize) -> Self {
        let (title, members) = text.rsplit_once(": ").unwrap_or((text, text));
        Self { title, members: members.split(' ').collect(), x }
    }
}

pub(super) fn draw(rows: &[Row], figure: &Figure) -> Result<String> {
    ensure!((1..=6).contains(&figure.lanes.len()), "name one to six lanes");
    let room = WIDTH / figure.lanes.len();
    let places = (room / 2..).step_by(room);
    let lanes: Vec<_> =
        figure.lanes.iter().zip(places).map(|(text, x)| Lane::new(text, x)).collect();
    let x_of = |name: &str| Some(lanes.iter().find(|lane| lane.members.contains(&name))?.x);

    // The titles and the rows lie in front of the lanes, whose length is known only at the end.
    let mut front = Svg::default();
    let mut top = 0;
    for lane in &lanes {
        let (lines, width) = wrap(lane.title, room - 3 * GAP);
        top = top.max(front.boxed("title", (lane.x, GAP), width + 2 * GAP, &lines) + 2 * GAP);
    }

    let mut y = top;
    for row in rows {
        let (Row::Message(Message { text, .. }) | Row::Change { text, .. } | Row::Fault(text)) =
            row;
        if figure.hide.iter().any(|hidden| text.contains(hidden)) {
            continue;
        }
        let height = match row {
            Row::Message(message) => match x_of(&message.from).zip(x_of(&message.to)) {
                Some((from, to)) if from != to => arrow(&mut front, message, from, to, y),
                _ => continue,
            },
            Row::Change { node, .. } => {
                let Some(x) = x_of(node) else { continue };
                let (lines, width) = wrap(text, (2 * x.min(WIDTH - x)).min(room * 3 / 2) - GAP);
                front.boxed("plain", (x, y), width, &lines)
            }
            Row::Fault(_) => {
                let width = WIDTH - 2 * GAP;
                let (lines, _) = wrap(text, width);
                front.boxed("no dashed", (WIDTH / 2, y), width, &lines)
            }
        };
        y += height + GAP;
    }
    ensure!(y > top, "nothing happens in these lanes");

    let mut image = Svg::default();
    for lane in &lanes {
        image.path("plain", &format!("M{} {GAP}V{y}", lane.x));
    }
    image.0 += &front.0;
    Ok(image.finish(WIDTH, y + GAP))
}

/// Draws a message between two lanes, and returns its height. A lost message ends early, in a cross.
fn arrow(svg: &mut Svg, message: &Message, from: usize, to: usize, top: usize) -> usize {
    let (lines, width) = wrap(&message.text, from.abs_diff(to) - GAP);
    let place = (from.midpoint(to), top);
    let tone = &message.tone;
    // This keeps the lanes between the two from crossing the text.
    svg.rect("back", place, width, lines.len() * LINE);
    let y = top + svg.text(tone, place, &lines) + 3;

    let (direction, short) = if from < to { (1, to - 2 * GAP) } else { (-1, to + 2 * GAP) };
    if message.is_lost {
        svg.path(&format!("{tone} dashed"), &format!("M{from} {y}H{short}"));
        svg.path("no", &format!("M{short} {y}m-6 -6l12 12m0 -12l-12 12"));
    } else {
        let ahead = 9 * direction;
        let back = -9 * direction;
        svg.path(tone, &format!("M{from} {y}H{to}m{back} -5l{ahead} 5l{back} 5"));
    }
    y - top
}
