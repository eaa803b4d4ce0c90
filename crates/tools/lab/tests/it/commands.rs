//! What a reader can do to a run: any commands, in any order.

use lab::{Frame, LAYERS, Run};
use protocol::Rng;

fn last_frame(text: &str) -> Frame {
    let frames = Run::default().execute(text).unwrap_or_else(|error| panic!("{error:#}\n{text}"));
    frames.into_iter().next_back().unwrap()
}

/// Returns the commands that lead to `frame`.
fn text_up_to(run: &Run, frame: &Frame) -> String {
    let steps = (frame.steps > 0).then(|| format!("step {}", frame.steps));
    run.lines()[..frame.lines].iter().cloned().chain(steps).collect::<Vec<_>>().join("\n")
}

/// Draws a command that the page offers at `frame`.
fn random_command(rng: &mut Rng, frame: &Frame, actions: &[&str]) -> String {
    let mut any = |count: usize| rng.below(count as u64) as usize;
    let nodes = &frame.observation.nodes;
    let pending = &frame.observation.pending;
    let node = nodes[any(nodes.len())].id;
    let peer = nodes[any(nodes.len())].id;

    match any(20) {
        0 => format!("crash {node}"),
        1 | 2 => format!("restart {node}"),
        3 => format!("cut {node} {peer}"),
        4 => format!("{} {node} 200", ["pause", "slow-disk"][any(2)]),
        5 => "heal".into(),
        6..10 => actions[any(actions.len())].replace('#', &any(1000).to_string()),
        10..15 if !pending.is_empty() => {
            let event = &pending[any(pending.len().min(6))];
            let verb = if event.message.is_some() && any(4) == 0 { "drop" } else { "pick" };
            format!("{verb} \"{}\"", event.name)
        }
        15 => "run 300".into(),
        _ => "next".into(),
    }
}

/// The page steps back, branches and shares links by the position in each frame.
#[test]
fn random_commands_keep_the_invariants_and_each_position_leads_to_its_frame() {
    // Four seeds would be too slow for a shallow run, since each has a run of every layer.
    let count = if simulator::is_shallow() { 1 } else { 4 };
    simulator::seeds(count, |seed| {
        for (run_seed, (layer, actions)) in (seed * LAYERS.len() as u64..).zip(LAYERS) {
            run_random_commands(layer, actions, run_seed);
        }
    });
}

fn run_random_commands(layer: &str, actions: &[&str], seed: u64) {
    let mut rng = Rng::new(seed);
    let mut run = Run::default();
    let mut frames = run.execute(&format!("start {layer} seed={seed}")).unwrap();

    for round in 1..120 {
        if round % 20 == 0 {
            // The page sends this text with each command, and keeps its frames.
            let text = text_up_to(&run, &frames[frames.len() - 1]);
            run = Run::default();
            run.execute(&text).unwrap();
        }

        let command = random_command(&mut rng, &frames[frames.len() - 1], actions);
        match run.execute(&command) {
            Ok(new) => frames.extend(new),
            // These refusals change nothing.
            Err(error) => {
                let error = format!("{error:#}");
                let reasons = ["still waits", "restart a node", "already", "different nodes"];
                assert!(reasons.iter().any(|reason| error.contains(reason)), "{error}");
            }
        }

        let violation = &frames[frames.len() - 1].violation;
        assert!(violation.is_none(), "{violation:?}\n{}", run.lines().join("\n"));
    }

    for frame in frames.iter().step_by(frames.len() / 5) {
        assert_eq!(last_frame(&text_up_to(&run, frame)).observation, frame.observation);
    }
}

#[test]
fn picked_message_overtakes_the_others_and_dropped_one_never_arrives() {
    let sent = "start paxos\nuntil \"sends “Prepare\"";
    let names = |frame: &Frame| {
        let names = frame.observation.pending.iter().map(|event| event.name.clone());
        names.filter(|name| name.starts_with("Prepare")).collect::<Vec<_>>()
    };
    let before = last_frame(sent);
    let [first, second] = &names(&before)[..] else { panic!("{:?}", names(&before)) };
    let picked = last_frame(&format!("{sent}\npick \"{second}\""));
    assert!(second.ends_with(&picked.event.actor) && picked.event.sentence.contains("promises"));
    assert_eq!(
        (names(&picked), picked.observation.at),
        (vec![first.clone()], before.observation.at)
    );

    let dropped = last_frame(&format!("{sent}\ndrop \"{first}\"\ndrop \"{second}\"\nrun 20"));
    assert!(dropped.observation.nodes.iter().all(|node| !node.view.is_leader));
    let delivered = last_frame(&format!("{sent}\nrun 20"));
    assert!(delivered.observation.nodes.iter().any(|node| node.view.is_leader));
}

#[test]
fn running_node_is_replaced_without_a_violation() {
    let frame = last_frame("start paxos spares=1\nrun 100\nreplace n1\nrun 3000");
    assert!(frame.violation.is_none() && frame.observation.nodes[3].view.applied == 3, "{frame:?}");
}

#[test]
fn reader_keeps_its_clients_under_load() {
    for layer in ["kvpaxos", "pbservice", "shardkv"] {
        let frame =
            last_frame(&format!("start {layer} load=2\nput A x 7\nrun 200\nget B x\nrun 200"));
        let clients = &frame.observation.clients;
        assert!(clients[1].activity == "get x: value 7" && clients[3].activity.contains(" k"));
    }
}

#[test]
fn mistakes_are_refused_with_a_reason() {
    for (text, reason) in [
        ("crash n1", "begin the run with `start LAYER`"),
        ("start raft", "no such layer; use pbservice, paxos"),
        ("start paxos replicas=0", "replicas must be from 1 to 5"),
        ("start paxos speed=3", "speed"),
        ("start paxos\nstart paxos", "begin a new one"),
        ("start paxos\ncrash n9", "there is no node n9"),
        ("start paxos\ncrash", "add a node, such as n1"),
        ("start paxos\nstep many", "many is not a number of steps"),
        ("start paxos\nrun 99999999", "at most 60000 ms"),
        ("start paxos\nrestart n1", "n1 is running already"),
        ("start paxos\nlose-disk n1\nrestart n1", "n1 is down for good"),
        ("start paxos load=1", "no random clients"),
        ("start pbservice durable=1 load=1", "no random clients"),
        ("start kvpaxos load=1\nget C x", "C is no client"),
        ("start kvpaxos\npropose n1 x", "no such command"),
        ("start paxos\nfly", "no such command"),
        ("start paxos\npick Promise", "these are: timer of"),
        ("start paxos\ndrop timer", "only a message"),
        ("start paxos\nuntil never", "no such event within"),
        ("start paxos\nreplace n1", "spares=1"),
        ("start paxos\nask why yes no", "ANSWER | REASON"),
        ("start paxos\nask why \"yes | a\" \"no | b\"", "one right answer"),
        ("start paxos\nsay \"open", "in quotes"),
        ("start kvpaxos\nget C x", "C is no client"),
        ("start kvpaxos\nget A x\nget A x", "A still waits"),
        ("start txn2pc\ntxn A", "add a write"),
        ("start lockmgr\nacquire A m Y", "X or S"),
    ] {
        let error = format!("{:#}", Run::default().execute(text).expect_err(text));
        assert!(error.contains(reason), "{text}: {error}");
    }
}
