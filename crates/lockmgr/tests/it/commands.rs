//! Short ways to write commands.

use lockmgr::{
    Acquire, Command, MAX_TERM, Mode, Owner, Patience, Release, RequestNo, Ticket, Want,
};

pub(crate) fn ticket(session: u64, request: u64) -> Ticket {
    Ticket { owner: Owner::session(session), request: RequestNo(request) }
}

pub(crate) fn exclusive(name: &str) -> Vec<Want> {
    vec![Want::new(name, Mode::X)]
}

pub(crate) fn acquire(session: u64, request: u64, wants: Vec<Want>) -> Command {
    let patience = Patience::For(MAX_TERM);
    Command::Acquire(Acquire { ticket: ticket(session, request), wants, patience })
}

pub(crate) fn release(session: u64, request: u64, name: &str) -> Command {
    Command::Release(Release { ticket: ticket(session, request), name: name.into(), token: None })
}
