//! The backup: sender checks, ordering and duplicates of forwards (the primary's batches).
//!
//! `initialized_backup()` is n2 in view 2 and has the items at op numbers 1 to 4, so the next is 5.

use protocol::NodeId;
use viewservice::{Incarnation, Member, ViewNum};

use super::*;
use pbservice::ServerRole;

/// Builds the stream item for a command in session 1.
fn apply_item(seq: u64, command: Command) -> StreamItem {
    StreamItem::Apply { session: SessionId::lowest(1), seq: SeqNum(seq), command }
}

#[test]
fn items_are_applied_once_and_in_order() {
    let mut backup = initialized_backup();
    let item = |seq: u64, suffix: &str| apply_item(seq, append("k", suffix));
    assert_eq!(backup.deliver_items(5, vec![item(1, "a"), item(2, "b")]), Ok(OpNum(6)));
    backup.take_ignored();
    // An exact duplicate, an overlapping batch, and an old batch.
    assert_eq!(backup.deliver_items(5, vec![item(1, "a"), item(2, "b")]), Ok(OpNum(6)));
    assert_eq!(backup.deliver_items(6, vec![item(2, "b"), item(3, "c")]), Ok(OpNum(7)));
    assert_eq!(backup.deliver_items(5, vec![item(1, "a")]), Ok(OpNum(7)));
    assert_eq!(backup.core().state().get(b"k"), Some(&b("abc")));
    backup.assert_ignored(&[Ignored::Duplicate; 3]);
    // A gap.
    assert_eq!(backup.deliver_items(9, vec![item(5, "e")]), Ok(OpNum(7)));
    backup.assert_ignored(&[Ignored::Gap]);
    // Empty batches, at the next op number and after a gap.
    assert_eq!(backup.deliver_items(8, vec![]), Ok(OpNum(7)));
    assert_eq!(backup.deliver_items(80, vec![]), Ok(OpNum(7)));
    assert_eq!(backup.deliver_items(8, vec![item(4, "d")]), Ok(OpNum(8)));
    assert_eq!(backup.core().state().get(b"k"), Some(&b("abcd")));
}

#[test]
fn forward_is_accepted_only_from_primary() {
    let mut backup = initialized_backup();
    let items = vec![apply_item(1, put("k", "v"))];
    let forward = ForwardBatch { view: ViewNum(2), from: member(1), first: OpNum(5), items };

    // A client, another server, this server itself.
    for peer in [None, Some(NodeId(3)), Some(NodeId(2))] {
        assert_eq!(
            backup.deliver_forward(peer, forward.clone()),
            Err(ForwardError::NotFromPrimary),
            "{peer:?}"
        );
    }

    // Another incarnation of the primary, and another node under its own id.
    let other_incarnation = Member { incarnation: Incarnation(9), ..member(1) };
    for from in [other_incarnation, member(3)] {
        let forward = ForwardBatch { from, ..forward.clone() };
        assert_eq!(
            backup.deliver_forward(Some(from.node), forward),
            Err(ForwardError::NotFromPrimary),
            "{from}"
        );
    }
    assert_eq!(backup.core().state().get(b"k"), None);

    assert_eq!(backup.deliver_forward(Some(NodeId(1)), forward), Ok(OpNum(5)));
    assert_eq!(backup.core().state().get(b"k"), Some(&b("v")));
}

#[test]
fn forward_for_another_view_is_rejected() {
    let mut backup = initialized_backup();
    backup.deliver_view(view(5, &[member(1), member(2)]));
    let begin = vec![StreamItem::Begin { sessions_opened: 0, clock: 0 }];
    let forward = |number: u64| ForwardBatch {
        view: ViewNum(number),
        from: member(1),
        first: OpNum(1),
        items: begin.clone(),
    };
    let stale = ForwardError::StaleView { stale: ViewNum(4), known: ViewNum(5) };
    assert_eq!(backup.deliver_forward(Some(NodeId(1)), forward(4)), Err(stale));
    let pings = backup.pings.len();
    assert_eq!(backup.deliver_forward(Some(NodeId(1)), forward(6)), Err(ForwardError::NotBackup));
    // Answer the ping in flight, so that the next one can be sent.
    backup.deliver_view(view(5, &[member(1), member(2)]));
    assert_choice(backup.pings.len() > pings, "a forward of a newer view causes a ping at once");
    assert_eq!(backup.core().state().progress(), &pbservice::TransferProgress::start());
    assert_eq!(backup.deliver_forward(Some(NodeId(1)), forward(5)), Ok(OpNum(1)));
}

/// Only this error deposes the old primary.
#[test]
fn promoted_backup_rejects_its_old_primary_as_stale() {
    let mut backup = initialized_backup();
    backup.deliver_view(view(3, &[member(2)]));
    let stale = ForwardError::StaleView { stale: ViewNum(2), known: ViewNum(3) };
    assert_eq!(backup.deliver_items(5, vec![StreamItem::Probe]), Err(stale));
}

#[test]
fn durable_backup_logs_each_acknowledged_item_once() {
    let mut backup = simulator::untraced(|| Harness::durable(member(2), 1 << 20, Vec::new()));
    backup.deliver_view(view(2, &[member(1), member(2)]));
    let items = [StreamItem::Begin { sessions_opened: 1, clock: 1 }, apply_item(1, put("k", "v"))];
    assert_eq!(backup.deliver_items(1, items[..1].to_vec()), Ok(OpNum(1)));
    assert_eq!(backup.deliver_items(1, items.to_vec()), Ok(OpNum(2)));
    let logged = backup.disk.into_iter().flat_map(|(_, record)| match record {
        Record::Items(items) => items,
        _ => Vec::new(),
    });
    assert_eq!(logged.collect::<Vec<_>>(), items);
}

#[test]
fn only_backup_accepts_forwards() {
    let begin = vec![StreamItem::Begin { sessions_opened: 0, clock: 0 }];
    let forward = ForwardBatch { view: ViewNum(2), from: member(1), first: OpNum(1), items: begin };

    let mut idle = Harness::new(member(3));
    assert_eq!(
        idle.deliver_forward(Some(NodeId(1)), forward.clone()),
        Err(ForwardError::NotBackup)
    );
    idle.deliver_view(view(2, &[member(1), member(2)]));
    assert_eq!(
        idle.deliver_forward(Some(NodeId(1)), forward.clone()),
        Err(ForwardError::NotBackup)
    );

    let mut primary = paired_primary();
    assert_eq!(
        primary.deliver_forward(Some(NodeId(1)), forward.clone()),
        Err(ForwardError::NotBackup)
    );

    // An incarnation of n2 that is not in the view.
    let mut restarted = Harness::new(Member { incarnation: Incarnation(7), ..member(2) });
    restarted.deliver_view(view(2, &[member(1), member(2)]));
    assert_eq!(restarted.core().role(), ServerRole::Idle);
    assert_eq!(restarted.deliver_forward(Some(NodeId(1)), forward), Err(ForwardError::NotBackup));
}

#[test]
fn new_view_resets_state_and_stream() {
    let mut backup = initialized_backup();
    assert_eq!(backup.deliver_items(5, vec![apply_item(1, put("k", "v"))]), Ok(OpNum(5)));
    backup.deliver_view(view(3, &[member(1), member(2)]));
    assert!(backup.core().state().is_empty() && !backup.core().state().is_complete());
    assert_eq!(backup.core().last_op_num(), OpNum(0));
    assert_eq!(backup.core().confirmed_op_num(), OpNum(0));
    let forward = |first, items| ForwardBatch { view: ViewNum(3), from: member(1), first, items };
    // Op numbers do not carry over from the previous view.
    let continuation = forward(OpNum(6), vec![apply_item(2, put("k", "w"))]);
    assert_eq!(backup.deliver_forward(Some(NodeId(1)), continuation), Ok(OpNum(0)));
    backup.assert_ignored(&[Ignored::Gap]);
    let new_stream = forward(OpNum(1), vec![StreamItem::Begin { sessions_opened: 1, clock: 2 }]);
    assert_eq!(backup.deliver_forward(Some(NodeId(1)), new_stream), Ok(OpNum(1)));
}

#[test]
fn dropped_backup_discards_state() {
    let mut backup = initialized_backup();
    assert_eq!(backup.deliver_items(5, vec![apply_item(1, put("k", "v"))]), Ok(OpNum(5)));
    backup.deliver_view(view(3, &[member(1)]));
    assert_eq!(backup.core().role(), ServerRole::Idle);
    assert!(!backup.core().state().is_complete());
    // Even if appointed primary, it must not serve.
    backup.driver.outputs.clear();
    backup.deliver_view(view(4, &[member(2)]));
    assert!(backup.driver.outputs.contains(&Output::MissingState(ViewNum(4))));
    assert_eq!(backup.call(get("k")), Err(RequestError::NotPrimary(ViewNum(4))));
    assert!(!backup.last_ping().is_backup_initialized, "the view is not acknowledged");
}
