//! Draws the settings and faults of a random run of the replicated store.

use std::time::Duration;

use protocol::{Rng, Time};
use sim::{Fault, Plan, weather::split};

use super::Shape;
use crate::workload::Load;

/// How long faults occur.
const STORM: Duration = Duration::from_millis(2500);

pub fn setup(seed: u64) -> (Shape, Plan) {
    let mut rng = Rng::new(seed).fork(0x05_4A_9E);
    let has_churn = rng.chance(350);
    let shape = shape(&mut rng, has_churn);
    let mut plan = Plan::storm(seed, &shape.nodes(), STORM);
    if shape.sessions < 1000 {
        // If its first attempt finds the session expired, a clerk concludes that nothing was applied.
        // That assumes that a call is delivered at most once, as it is over a socket.
        plan.climate.duplication = 0;
    }
    if has_churn {
        mutiny(seed, &shape, &mut plan);
    }
    (shape, plan)
}

fn shape(rng: &mut Rng, has_churn: bool) -> Shape {
    let replicas = [1, 3, 3, 3, 3, 3, 5, 5][rng.below(8) as usize];
    let mut shape = Shape { load: Load::random(rng, 12, 8), ..Shape::plain(replicas) };
    shape.load.mix.padding = (200, 600);
    shape.group.window = 1 + rng.below(8) as usize;
    shape.group.batch_commands = 1 << rng.below(7);
    if has_churn {
        shape.group.replicas = replicas.max(3);
        shape.group.timeout = Some(Duration::from_millis(20));
        shape.group.window = 8;
        shape.group.batch_commands = 1 + rng.below(2) as usize;
    } else if rng.chance(500) {
        shape.group.timeout = Some(Duration::from_millis(20 << rng.below(4)));
    }
    if rng.chance(850) {
        shape.group.snapshot_bytes = 200 << rng.below(9);
        shape.group.trailing = rng.below(51) * rng.below(2);
    }
    if rng.chance(150) {
        shape.group.queue_commands = 1 + rng.below(3) as usize;
    }
    shape.group.page_bytes = 64 << rng.below(10);
    if rng.chance(200) {
        shape.sessions = 2.max(shape.load.clients / 2 + rng.below(3) as usize);
    }
    shape.pinned = [0, 300, 1000][rng.below(3) as usize];
    shape.group.piece_bytes = 32 << rng.below(8);
    shape.group.write_time = Duration::from_millis(1 << rng.below(8));
    if rng.chance(200) {
        shape.group.write_failures = 1 << rng.below(8);
    }
    shape
}

/// Turns a plan into that of a day on which nobody stays in office: many short faults, and disks
/// that hang now and then while all else is quick. So a vote may reach a leader that has lost and
/// regained its office since it asked for it, and what was left half done is somebody else's.
fn mutiny(seed: u64, shape: &Shape, plan: &mut Plan) {
    let mut rng = Rng::new(seed).fork(0x3D_71_4F);
    plan.climate.delay.1 = Duration::from_micros(400 + rng.below(3000));
    plan.climate.stragglers = 200;
    plan.climate.loss = rng.below(300);
    plan.climate.stalls = rng.below(120);
    plan.climate.sync.1 = Duration::from_millis(1);
    plan.faults.clear();
    let nodes = shape.nodes();
    let pace = Duration::from_millis(20 << rng.below(2));
    let kinds = [1, 3, 4][rng.below(3) as usize];
    let mut at = Time::ZERO.plus(Duration::from_millis(100));
    while at < plan.storm_until {
        let mut anybody = || nodes[rng.below(nodes.len() as u64) as usize];
        let (node, other) = (anybody(), anybody());
        let length = rng.between(Duration::from_millis(5), pace);
        let end = match rng.below(kinds) {
            0 => {
                plan.faults.push((at, Fault::Pause(node, length)));
                None
            }
            1 => {
                plan.faults.push((at, Fault::Cut(node, other)));
                Some(Fault::Heal)
            }
            2 => {
                plan.faults.push((at, Fault::Partition(split(&mut rng, &nodes))));
                Some(Fault::Heal)
            }
            _ => {
                plan.faults.push((at, Fault::Crash(node)));
                Some(Fault::Restart(node))
            }
        };
        plan.faults.extend(end.map(|end| (at.plus(length), end)));
        at = at.plus(rng.between(Duration::from_millis(5), 2 * pace));
    }
    plan.faults.sort_by_key(|(at, _)| *at);
}
