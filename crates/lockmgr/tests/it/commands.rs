//! Helpers that build commands.

use lockmgr::{
    Acquire, Command, LockMode, LockRequestId, LockSpec, Locker, Release, SeqNum, WaitPolicy,
    limits::MAX_DURATION,
};

pub(crate) fn request_id(session: u64, seq: u64) -> LockRequestId {
    LockRequestId { locker: Locker::session(session), seq: SeqNum(seq) }
}

pub(crate) fn exclusive(name: &str) -> Vec<LockSpec> {
    vec![LockSpec::new(name, LockMode::X)]
}

pub(crate) fn acquire(session: u64, seq: u64, specs: Vec<LockSpec>) -> Command {
    let wait_policy = WaitPolicy::Timeout(MAX_DURATION);
    Command::Acquire(Acquire { request_id: request_id(session, seq), specs, wait_policy })
}

pub(crate) fn release(session: u64, seq: u64, name: &str) -> Command {
    Command::Release(Release {
        request_id: request_id(session, seq),
        name: name.into(),
        token: None,
    })
}
