//! The locks of `synod serve lockmgr` and of `synod start`.

use lockmgr::LockStateMachine;
use protocol::Gid;

use super::{
    answers::Answers,
    groups::{Group, PARTS},
    site::{FIRST, Site},
};
use crate::harness::{EXIT_REFUSED, exit_code, json_lines, wait_until};

pub(super) fn group(site: &Site) -> Group {
    Group::new::<LockStateMachine>(site, "locks", Gid::NONE, FIRST)
}

pub(super) async fn fill(site: &mut Site) {
    site.start(&FIRST);
    site.run_ok("status --wait 60s");
    for part in PARTS {
        write(site, part);
        group(site).snapshot_after(site, part).await;
    }
}

/// Leaves a lock with a holder and a waiter, and a lock with two holders. A third lock is released.
pub(super) fn write(site: &mut Site, part: &str) {
    for (name, mode) in [("alone", "X"), ("alone", "S"), ("shared", "S"), ("shared", "S")] {
        let before = count_requests(site);
        // Each start of the service renews all leases, so these cannot end during a test.
        let flags = format!("--mode {mode} --lease 30m --wait 30m");
        site.start_client(&format!("lock with {part}/{name} {flags} -- sleep 600"));
        wait_until("the request is granted or waits", || count_requests(site) > before);
    }

    for wait in ["0s", "50ms"] {
        let output = site.run(&format!("lock with {part}/shared --wait {wait} -- true"));
        assert_eq!(exit_code(&output), EXIT_REFUSED);
    }
    site.run_ok(&format!("lock with {part}/released -- true"));
}

/// Returns the number of holders and waiters of all locks.
fn count_requests(site: &Site) -> usize {
    let locks = json_lines(&site.run_ok("lock list -o json"));
    let lists = locks.iter().flat_map(|lock| [&lock["holders"], &lock["waiting"]]);
    lists.filter_map(|list| list.as_array()).map(Vec::len).sum()
}

pub(super) fn read(site: &mut Site, answers: &mut Answers) {
    site.start(&FIRST);
    site.run_ok("status --wait 60s");
    ask(site, answers);
}

/// Adds all holders and waiters, and the token that the next holder gets.
pub(super) fn ask(site: &Site, answers: &mut Answers) {
    answers.ask(site, "lock list");
    for part in PARTS {
        answers.ask(site, &format!("lock with {part}/alone --wait 0s -- true"));
        answers.ask(site, &format!("lock with {part}/released -- printenv SYNOD_LOCK_TOKEN"));
    }
}
