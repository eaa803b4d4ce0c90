//! Safety: which view may follow, whatever is believed about who lives.
//!
//! Everything here is decided from what is on disk and what a ping says of its sender. Who is dead
//! is only believed ([`Suspicions`]), and no rule trusts it with anybody's data: with every belief
//! wrong, the data still goes from view to view with the one who has it.

use protocol::mutants;
use serde::{Deserialize, Serialize};

use crate::{
    message::{JoinReply, Ping, RequestError},
    record::Record,
    view::{Incarnation, Role, Server, View, ViewNum},
};

/// What the service must never forget: the view in force, how far its primary has come with it,
/// and which incarnations are used up. No time and no chance in it, so a model can walk through
/// all its states.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ViewState {
    /// The highest incarnation issued.
    pub last_incarnation: Incarnation,
    /// The view in force.
    pub view: View,
    /// Its primary knows it.
    pub is_adopted: bool,
    /// Its primary said that its backup has everything, or that it has none. Only from then on may
    /// somebody else become primary.
    pub is_acknowledged: bool,
}

/// What is believed of the others when a ping is heard. It decides when a view changes and whom
/// is appointed, never whether a change is safe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Suspicions {
    /// The primary is dead, or a later life of it was heard.
    pub is_primary_dead: bool,
    /// There is a backup, and it is dead or a later life of it was heard.
    pub is_backup_dead: bool,
    /// The idle server to appoint if one is needed: never a life of the server that pings, nor of
    /// a backup that is not gone.
    pub candidate: Option<Server>,
}

/// Records that do not continue the story: the log is not this service's, or not whole.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log goes on with {record:?}, which cannot follow {}", .state.view)]
pub struct ReplayError {
    /// What was known before.
    pub state: Box<ViewState>,
    /// What came then.
    pub record: Record,
}

impl ViewState {
    /// A name for a new life, used up from now on.
    pub fn issue_incarnation(&mut self) -> (JoinReply, Record) {
        self.last_incarnation.0 += 1;
        (
            JoinReply { incarnation: self.last_incarnation },
            Record::IncarnationIssued(self.last_incarnation),
        )
    }

    /// Whether a ping may be listened to at all. A life is over once a later one of the same
    /// server is a member of the view.
    ///
    /// # Errors
    ///
    /// Why not.
    pub fn validate_ping(&self, ping: &Ping) -> Result<(), RequestError> {
        let Ping { server, view, inherited, .. } = ping;
        let sender = server.member.incarnation;
        let was_issued = |incarnation: Incarnation| {
            incarnation > Incarnation(0) && incarnation <= self.last_incarnation
        };
        if !was_issued(sender)
            || *view > self.view.number
            || inherited.iter().any(|earlier| !was_issued(*earlier))
        {
            return Err(RequestError::NeverIssued);
        }
        match self.view.member_of(server.member.node) {
            Some(member) if member.supersedes(server.member) => {
                Err(RequestError::Superseded { by: member.incarnation })
            }
            _ => Ok(()),
        }
    }

    /// The whole of one admitted ping: notes what it says about the view in force, then replaces
    /// that view, at most once, if there is a reason and it is safe. Returns what must be saved.
    pub fn on_ping(&mut self, on_ping: &Ping, suspicions: &Suspicions) -> Vec<Record> {
        let mut records = Vec::new();
        records.extend(self.record_adoption(on_ping));
        if let Some((primary, backup)) = self.next_members(on_ping, suspicions) {
            records.push(self.change_view(primary, backup));
        }
        records
    }

    /// The primary of the view in force says that it knows the view, and perhaps that it may be
    /// replaced. Neither is ever taken back.
    fn record_adoption(&mut self, ping: &Ping) -> Option<Record> {
        let is_current_primary =
            self.view.role(ping.member()) == Role::Primary && ping.view == self.view.number;
        let acknowledges = ping.is_backup_synced || self.view.backup.is_none();
        if !is_current_primary || self.is_acknowledged || self.is_adopted && !acknowledges {
            return None;
        }
        self.is_adopted = true;
        self.is_acknowledged = acknowledges;
        Some(Record::ViewAdopted { view: self.view.number, is_acknowledged: acknowledges })
    }

    /// Who should be primary and backup now, if not those who are. Each way the view can change is
    /// one paragraph; the first that applies is taken.
    fn next_members(
        &self,
        ping: &Ping,
        suspicions: &Suspicions,
    ) -> Option<(Server, Option<Server>)> {
        let sender = ping.member();
        let role = self.view.role(sender);
        let candidate = || suspicions.candidate.clone();
        let is_acknowledged =
            self.is_acknowledged || mutants::is_enabled("promotes-without-acknowledgement");
        // The first server that comes is the first primary: nobody has any data yet.
        let Some(primary) = &self.view.primary else {
            return Some((ping.server.clone(), None));
        };
        let backup = self.view.backup.as_ref();
        let live_backup = backup.filter(|_| !suspicions.is_backup_dead);

        // A later life of the primary. With the disk of the primary it *is* the primary of this
        // view, so nothing has to be acknowledged. Without, its data is lost, and the backup must
        // take over, if it is known to have everything.
        if ping.inherits_from(primary.member) {
            let backup = live_backup.cloned().or_else(candidate);
            return Some((ping.server.clone(), backup));
        }
        if sender.supersedes(primary.member) && is_acknowledged && live_backup.is_some() {
            let successor = live_backup.cloned()?;
            return Some((successor, candidate().or_else(|| Some(ping.server.clone()))));
        }

        // The primary itself wants another backup. That no view is made but at its own ping keeps
        // a primary that has just died from being stuck in a view it has never heard of.
        if role == Role::Primary && ping.view == self.view.number {
            let needs_backup = backup.is_none();
            let is_backup_lost =
                backup.is_some() && (suspicions.is_backup_dead || ping.is_backup_lost);
            return match candidate() {
                Some(candidate) if needs_backup || is_backup_lost => {
                    Some((ping.server.clone(), Some(candidate)))
                }
                None if is_backup_lost => Some((ping.server.clone(), None)),
                _ => None,
            };
        }

        // The backup, or a later life of it with its disk, takes over from a primary that is gone:
        // everything acknowledged is there, because the view was acknowledged.
        let has_backup_state = backup.is_some_and(|backup| ping.inherits_from(backup.member));
        if (role == Role::Backup || has_backup_state)
            && is_acknowledged
            && suspicions.is_primary_dead
        {
            return Some((ping.server.clone(), candidate()));
        }
        if mutants::is_enabled("promotes-an-idle-server")
            && suspicions.is_primary_dead
            && live_backup.is_none()
        {
            return Some((ping.server.clone(), candidate()));
        }
        None
    }

    /// Puts the next view in force.
    ///
    /// # Panics
    ///
    /// If the same server would be primary and backup, or nothing would change: our own bug.
    fn change_view(&mut self, primary: Server, backup: Option<Server>) -> Record {
        let node_of = |server: &Server| server.member.node;
        assert!(
            backup.as_ref().is_none_or(|backup| node_of(backup) != node_of(&primary)),
            "a server cannot be its own backup"
        );
        let view = View { number: self.view.number.next(), primary: Some(primary), backup };
        assert!(
            !view
                .servers()
                .map(|server| server.member)
                .eq(self.view.servers().map(|server| server.member)),
            "a view differs from the one before"
        );
        self.set_view(view.clone());
        Record::NewView(view)
    }

    fn set_view(&mut self, view: View) {
        (self.view, self.is_adopted, self.is_acknowledged) = (view, false, false);
    }

    /// What a record of an earlier life says. `is_first` is the oldest that was kept.
    ///
    /// # Errors
    ///
    /// If it does not follow what was before.
    pub fn replay(&mut self, record: Record, is_first: bool) -> Result<(), ReplayError> {
        let is_consistent = match &record {
            Record::IncarnationIssued(incarnation) => incarnation.0 == self.last_incarnation.0 + 1,
            Record::NewView(view) => {
                let was_issued =
                    |server: &Server| server.member.incarnation <= self.last_incarnation;
                view.number == self.view.number.next() && view.servers().all(was_issued)
            }
            Record::ViewAdopted { view, .. } => *view == self.view.number && *view > ViewNum(0),
            Record::Checkpoint(state) => is_first || state == self,
        };
        if !is_consistent {
            return Err(ReplayError { state: Box::new(self.clone()), record });
        }
        match record {
            Record::IncarnationIssued(incarnation) => self.last_incarnation = incarnation,
            Record::NewView(view) => self.set_view(view),
            Record::ViewAdopted { is_acknowledged, .. } => {
                self.is_adopted = true;
                self.is_acknowledged |= is_acknowledged;
            }
            Record::Checkpoint(state) => *self = state,
        }
        Ok(())
    }
}
