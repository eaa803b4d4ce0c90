//! Where the searches begin, and what they must reach.

use pbservice::Request;
use protocol::NodeId;

use super::{
    actors::{What, Without},
    history::Op::{Append, Get, Open},
    model::{ALWAYS, Budget, Goal, NEVER, Search},
    world::World,
};

/// Talk with the view service is quick, and words that do nothing are swept away: that they do
/// nothing is shown by the unit tests, and looked at by the walks.
const TIDY: Without = Without { slow_pings: true, stale_answers: true, stale_forwards: true };
/// The same, except that a forward arrives also when it brings nothing.
const ALL_FORWARDS: Without = Without { stale_forwards: false, ..TIDY };

/// Steps of one walk, at most.
const WALK: usize = 1_000;
/// Steps in every order, with any number of view changes.
const DEPTH: usize = 7;

/// Whatever can go wrong without anybody's death.
const ANYTHING: Budget = Budget {
    asks: ALWAYS,
    passes: ALWAYS,
    silences: ALWAYS,
    silent: 2,
    repeats: ALWAYS,
    failures: ALWAYS,
    impatience: ALWAYS,
    service_restarts: ALWAYS,
    ..NEVER
};

/// A world from which a search begins.
fn from(mut world: World, without: Without, left: Budget) -> World {
    (world.without, world.left) = (without, left);
    world.tidy();
    world
}

/// Whether a forward of the first append alone is on its way.
fn first_is_on_its_way(world: &World) -> bool {
    world.flights.iter().any(|it| match &*it.what {
        What::Ask(Request::Forward(forward)) => forward.items.len() == 1,
        _ => false,
    })
}

/// The primary has forwarded one client's append, heard nothing, and forwarded it again with the
/// other client's behind it. Both forwards are on their way.
fn two_forwards() -> World {
    let mut world = World::new(2, &[&[Append('a'), Get], &[Append('b')]]).paired();
    world.ask(0, 0, 0);
    world.tidy();
    world.ask(1, 0, 0);
    world.tidy();
    world.fail(0);
    world
}

/// The second forward arrives first, or is the only one that arrives.
#[test]
#[ignore = "runs in soak"]
fn forwards_in_the_reverse_order() {
    let left = Budget { asks: 2, passes: 1, silences: 1, ..NEVER };
    let goals: &[Goal] = &[("everybody is answered", World::is_done)];
    Search::new(from(two_forwards(), ALL_FORWARDS, left.clone()), 1).exhaust(usize::MAX, goals);

    let mut world = two_forwards();
    let is_second =
        |what: &What| matches!(what, What::Ask(Request::Forward(it)) if it.items.len() == 2);
    let second = world.flights.iter().position(|it| is_second(&it.what)).expect("it has left");
    let second = world.flights.remove(second);
    world.deliver(&second, 1);
    let goals: &[Goal] = &[
        ("all is done, and the first has arrived behind the second", |world| {
            world.is_done() && !first_is_on_its_way(world)
        }),
        ("all is done, and the first has not arrived", |world| {
            world.is_done() && first_is_on_its_way(world)
        }),
    ];
    Search::new(from(world, ALL_FORWARDS, left), 1).exhaust(usize::MAX, goals);
}

/// What a primary committed alone reaches the backup that joins later, and is
/// not lost with the primary, however soon that is cut off.
#[test]
#[ignore = "runs in soak"]
fn the_backup_alone_has_both_appends() {
    let mut world = World::new(1, &[&[Append('a')], &[Append('b'), Get]]).alone();
    world.ask(0, 0, 0);
    let mut world = world.calm(|world| world.clients[0].is_done());
    world.start(NodeId(2));
    let left = Budget { asks: 2, passes: 2, silences: 1, failures: 1, cuts: 1, ..NEVER };
    let goals: &[Goal] = &[
        ("the backup alone answers with both", |world| {
            world.cut == Some(NodeId(1)) && world.clients[1].saw.as_deref() == Some("ab")
        }),
        ("cut off before its backup had everything, and nobody is answered", |world| {
            let stuck = world.cut == Some(NodeId(1)) && !world.is_acknowledged();
            stuck && world.view().backup.is_some() && world.clients[1].at == 0
        }),
    ];
    Search::new(from(world, TIDY, left), 2).exhaust(usize::MAX, goals);
}

#[test]
#[ignore = "runs in soak"]
fn one_client_and_one_server() {
    let program: &[_] = &[Open, Append('a'), Append('b'), Get];
    let world = World::new(1, &[program]).calm(World::is_acknowledged);
    let left = Budget { asks: 3, passes: ALWAYS, repeats: 2, ..NEVER };
    let world = from(world, Without::default(), left);
    let goals: &[Goal] = &[("everything is done", saw_ab)];
    Search::new(world, u64::MAX).exhaust(usize::MAX, goals);
}

fn saw_ab(world: &World) -> bool {
    world.clients[0].saw.as_deref() == Some("ab")
}

/// With no view change, with one, and with any number.
#[test]
#[ignore = "runs in soak"]
fn one_client_and_three_servers() {
    let start = |program, left| from(World::new(3, &[program]).paired(), TIDY, left);
    let long: &[_] = &[Append('a'), Append('b'), Get];
    let short: &[_] = &[Append('a'), Get];
    let done: Goal = ("everything is done", World::is_done);
    let moved: Goal =
        ("another primary answers", |world| world.is_done() && world.primary() != Some(NodeId(1)));

    let left = Budget { asks: 2, passes: ALWAYS, failures: 2, repeats: 1, ..NEVER };
    let goals: &[Goal] = &[done];
    Search::new(start(long, left), 0).exhaust(usize::MAX, goals);

    let left = Budget { asks: 2, passes: ALWAYS, silences: 1, failures: 1, repeats: 1, ..NEVER };
    let goals: &[Goal] = &[done, moved];
    Search::new(start(long, left), 1).exhaust(usize::MAX, goals);

    let left = Budget { asks: 2, passes: ALWAYS, silences: 1, impatience: 1, ..NEVER };
    let goals: &[Goal] = &[
        done,
        moved,
        ("with another backup", |world| {
            let backup = world.view().backup.as_ref();
            world.is_done() && backup.is_some_and(|it| it.member.node == NodeId(3))
        }),
    ];
    Search::new(start(short, left), 1).exhaust(usize::MAX, goals);

    let left = Budget { asks: 2, passes: ALWAYS, silences: ALWAYS, failures: 1, ..NEVER };
    let goals: &[Goal] = &[done, moved];
    Search::new(start(short, left), u64::MAX).exhaust(DEPTH, goals);
}

fn two_clients(left: Budget) -> Search {
    let programs: [&[_]; 2] = [&[Append('a'), Append('b'), Get], &[Append('x'), Append('y'), Get]];
    Search::new(from(World::new(3, &programs).paired(), Without::default(), left), u64::MAX)
}

#[test]
#[ignore = "runs in soak"]
fn two_clients_and_three_servers_at_random() {
    for left in [ANYTHING, Budget { restarts: 2, twins: 1, ..ANYTHING }] {
        let done_after_many_views = sim::seeds(50, |seed| {
            let world = two_clients(left.clone()).walk(seed, WALK).world;
            world.is_done() && world.view().number.0 > 10
        });
        assert!(sim::is_replay() || done_after_many_views.contains(&true));
    }
}

#[test]
#[ignore = "runs in soak"]
fn every_client_is_answered_once_the_faults_end() {
    sim::seeds(100, |seed| {
        let mut search = two_clients(ANYTHING).walk(seed, 60);
        assert!(search.world.heals(), "{}", search.world.state_of_things());
        search.check().expect("every invariant holds");
    });
}
