//! The suite of [`Log`]: random calls and power cuts, checked against a model of what must survive.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use protocol::{Log, Lsn, Rng};

use super::{CUTS, Medium, broken, for_seeds, random_bytes};
use crate::production::storage::OpenedLog;
use crate::{Disk, SimDisk, await_durable};

/// The most random calls between two restarts.
const MAX_CALLS: u64 = 40;

/// The most disk operations between the start of a recovery or of the calls, and their power cut.
const MAX_OPERATIONS: u64 = 40;

/// Record sizes in bytes, mostly around the 8-byte alignment and the 512-byte sector.
const SIZES: [usize; 9] = [0, 1, 7, 8, 9, 511, 512, 700, 5000];

/// The size of the rare large records, in bytes.
const LARGE_SIZE: usize = 70_000;

/// The guarantee that a panic of the log breaks.
const FAIL_STOP: &str = "Fail-stop";

/// Whether a random run truncates the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Truncations {
    Never,
    AtRandom,
}

/// Runs the conformance suite on a [`Log`] that keeps its files on a [`Disk`].
///
/// `open` opens the log, and creates it if the disk has none.
/// [`NodeStorage::open_custom`](crate::NodeStorage::open_custom) takes the same function.
///
/// | guarantee | meaning |
/// |---|---|
/// | Reports | Each reported LSN is above the last one, and its record was submitted. |
/// | Progress | On a healthy disk the log opens, also after a crash, and reports all records. |
/// | Fail-stop | The log does not panic, and keeps returning an error once it has returned one. |
/// | Durable | A record that was reported or recovered survives every crash. |
/// | Intact | Recovery returns only what was appended, in order and without gaps. |
/// | Truncation | Only records below `first_needed` are discarded. |
/// | Identity | LSNs continue even if all records are truncated. |
/// | Lost log | Without one of its files, the log is complete, fails to open, or is new. |
///
/// A lost log may come back as a new one, because [a server](crate::NodeStorage::check_log) refuses
/// to start with that. It cannot notice a log that has only become shorter.
///
/// # Panics
///
/// If the log breaks a guarantee.
pub fn check_log<L: Log>(open: impl Fn(Arc<dyn Disk>) -> io::Result<OpenedLog<L>>) {
    check_log_on(|disk: &SimDisk| open(Arc::new(disk.clone())));
}

/// Runs the suite of [`check_log`] on any [`Medium`].
///
/// # Panics
///
/// If the log breaks a guarantee.
pub fn check_log_on<M: Medium, L: Log>(open: impl Fn(&M) -> io::Result<OpenedLog<L>>) {
    // The simplest runs come first, so that the first failure is the easiest to understand.
    for_seeds(M::SEEDS, FAIL_STOP, |mut rng| check_crashes(&open, Truncations::Never, &mut rng));
    for_seeds(1, FAIL_STOP, |mut rng| check_empty_log_continues(&open, &mut rng));
    for_seeds(M::SEEDS, FAIL_STOP, |rng| {
        check_crashes(&open, Truncations::AtRandom, &mut rng.fork(1));
    });
    for_seeds(1, FAIL_STOP, |mut rng| check_recovered_records_survive(&open, &mut rng));
    for_seeds(1, FAIL_STOP, |mut rng| check_lost_files(&open, &mut rng));
}

/// Checks the guarantees of [`check_log`] that need no restart, for a log without persistence.
///
/// # Panics
///
/// If the log breaks a guarantee.
pub fn check_volatile_log<L: Log>(new: impl Fn() -> L) {
    for_seeds(SimDisk::SEEDS, FAIL_STOP, |mut rng| {
        let mut model = Model::default();
        let mut log = Checked { log: new(), model: &mut model };
        healthy(log.run(Truncations::AtRandom, &mut rng));
    });
}

/// Repeatedly opens the log, makes random calls and cuts the power. Each recovery must match the
/// model.
fn check_crashes<M: Medium, L: Log>(
    open: &impl Fn(&M) -> io::Result<OpenedLog<L>>,
    truncations: Truncations,
    rng: &mut Rng,
) {
    let mut medium = M::default();
    let mut model = Model::default();
    for cut in 0..CUTS {
        // A crash while the log is created may leave files that an operator has to remove.
        let is_cut_early = cut > 0 && rng.chance(250);
        if is_cut_early {
            medium.cut_after(rng.below(MAX_OPERATIONS));
        }
        let mut log = open(&medium).map(|opened| model.recover(opened, None));
        if !is_cut_early {
            medium.cut_after(rng.below(MAX_OPERATIONS));
        }

        let result = match &mut log {
            Ok(log) => log.run(truncations, rng),
            Err(error) => Err(io::Error::other(format!("it does not open: {error}"))),
        };
        if !medium.is_cut() {
            healthy(result);
        }

        // Three of four restarts lose power. The old log is dropped only after the medium is copied,
        // so that the log cannot clean up.
        let power_loss = if rng.chance(750) { Some(rng.next_u64()) } else { None };
        let next = medium.restart(power_loss);
        drop(log);
        medium = next;
    }

    model.recover(healthy(open(&medium)), None);
}

/// Kills the process at each disk operation of a write, and cuts the power right after the recovery.
///
/// The recovery can read records that were never synced, and must sync them before it returns them.
/// Random runs rarely show that, because the next write usually syncs them too.
fn check_recovered_records_survive<M: Medium, L: Log>(
    open: &impl Fn(&M) -> io::Result<OpenedLog<L>>,
    rng: &mut Rng,
) {
    for operations in 0..MAX_OPERATIONS {
        let medium = M::default();
        let mut model = Model::default();
        let mut log = model.recover(healthy(open(&medium)), None);
        medium.cut_after(operations);
        let result = log.write(3, rng);
        if !medium.is_cut() {
            // The whole write takes fewer operations, so all of them have been tried.
            healthy(result);
            return;
        }

        let restarted = medium.restart(None);
        drop(log);
        let log = model.recover(healthy(open(&restarted)), None);
        for _ in 0..CUTS {
            let after_power_cut = restarted.restart(Some(rng.next_u64()));
            log.model.clone().recover(healthy(open(&after_power_cut)), None);
        }
    }
}

/// Closes the log cleanly, so that a truncation is not lost by chance.
fn check_empty_log_continues<M: Medium, L: Log>(
    open: &impl Fn(&M) -> io::Result<OpenedLog<L>>,
    rng: &mut Rng,
) {
    let medium = M::default();
    let mut model = Model::default();
    for count_after_truncation in [0, 1, 0, 0] {
        let mut log = model.recover(healthy(open(&medium)), Some("Identity"));
        healthy(log.write(3, rng));
        log.truncate_prefix(Lsn(log.model.durable + 1));
        healthy(log.write(count_after_truncation, rng));
    }
}

/// Checks that a log without one of its files is complete, fails to open, or is new.
fn check_lost_files<M: Medium, L: Log>(
    open: &impl Fn(&M) -> io::Result<OpenedLog<L>>,
    rng: &mut Rng,
) {
    let medium = M::default();
    let mut model = Model::default();
    let mut log = model.recover(healthy(open(&medium)), None);
    healthy(log.write(3, rng));
    log.truncate_prefix(Lsn(3));
    healthy(log.write(2, rng));

    for (name, damaged) in medium.without_each_file() {
        let Ok(opened) = open(&damaged) else { continue };
        let is_new = opened.first_lsn == Lsn(1) && opened.records.is_empty();
        if !is_new {
            log.model.clone().recover(opened, Some(&format!("Lost log: without {name}")));
        }
    }
}

/// Unwraps the result of a call that has met no fault, and so must have succeeded.
fn healthy<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        broken("Progress", format!("the log fails on a healthy disk: {error}"))
    })
}

/// What a log must and may contain. The numbers are LSNs.
#[derive(Clone, Default)]
struct Model {
    /// All appended records, from LSN 1 on.
    records: Vec<Vec<u8>>,
    submitted: u64,
    durable: u64,
    /// The last record that may be discarded.
    truncated: u64,
}

impl Model {
    /// Checks what a log has recovered, and continues from there. If the records are wrong in a run
    /// that tests a single `guarantee`, the failure names that one.
    fn recover<L>(&mut self, opened: OpenedLog<L>, guarantee: Option<&str>) -> Checked<'_, L> {
        let OpenedLog { log, first_lsn: Lsn(first), records } = opened;
        let needed = self.truncated + 1;
        let durable = self.durable;
        if !(1..=needed).contains(&first) {
            let detail = format!("record {needed} is needed, but the log starts at {first}");
            broken("Truncation", detail);
        }

        let last = first - 1 + records.len() as u64;
        if last < durable {
            let detail =
                format!("record {durable} was durable, but the recovered log ends at {last}");
            broken(guarantee.unwrap_or("Durable"), detail);
        }

        for (lsn, record) in (first..).zip(&records) {
            if self.records.get(lsn as usize - 1) != Some(record) {
                let detail = format!("the recovered record {lsn} was not appended with this LSN");
                let general = if lsn <= durable { "Durable" } else { "Intact" };
                broken(guarantee.unwrap_or(general), detail);
            }
        }

        // What the log has recovered must survive from now on, and what it has lost must stay lost.
        self.records.truncate(last as usize);
        self.submitted = last;
        self.durable = last;
        Checked { log, model: self }
    }
}

/// A log whose calls update the model, and whose reports are checked against it.
struct Checked<'a, L> {
    log: L,
    model: &'a mut Model,
}

impl<L: Log> Checked<'_, L> {
    /// Makes random calls until the log fails. The last records may still be on their way.
    fn run(&mut self, truncations: Truncations, rng: &mut Rng) -> io::Result<()> {
        for _ in 0..rng.below(MAX_CALLS) {
            match rng.below(10) {
                0..5 if rng.chance(30) => self.append(&random_bytes(rng, LARGE_SIZE)),
                0..5 => self.append_small(rng),
                5..7 => self.submit(),
                7 if truncations == Truncations::AtRandom => {
                    let last = rng.range(self.model.truncated, self.model.durable + 2);
                    self.truncate_prefix(Lsn(last.min(self.model.durable) + 1));
                }
                _ => self.write(0, rng)?,
            }
            // `poll_durable` checks a report against the model, so only an error matters here.
            let _ = self.poll_durable(&mut Context::from_waker(Waker::noop()))?;
        }
        Ok(())
    }

    fn append_small(&mut self, rng: &mut Rng) {
        let len = rng.pick(&SIZES);
        self.append(&random_bytes(rng, len));
    }

    /// Appends `count` records, and waits until all records are durable.
    fn write(&mut self, count: usize, rng: &mut Rng) -> io::Result<()> {
        for _ in 0..count {
            self.append_small(rng);
        }
        self.submit();

        let last = self.model.submitted;
        if self.model.durable == last {
            return Ok(());
        }
        match await_durable(self, Lsn(last)) {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                broken("Progress", format!("neither record {last} nor an error was reported"))
            }
            Err(error) => Err(error),
            Ok(_) => Ok(()),
        }
    }
}

impl<L: Log> Log for Checked<'_, L> {
    fn append(&mut self, record: &[u8]) {
        self.model.records.push(record.to_vec());
        self.log.append(record);
    }

    fn submit(&mut self) {
        self.model.submitted = self.model.records.len() as u64;
        self.log.submit();
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        let Model { submitted, durable, .. } = *self.model;
        let result = ready!(self.log.poll_durable(cx));
        match result {
            Ok(Lsn(lsn)) if lsn <= durable => broken(
                "Reports",
                format!("LSN {lsn} is reported, but {durable} was durable before"),
            ),
            Ok(Lsn(lsn)) if lsn > submitted => {
                broken("Reports", format!("LSN {lsn} is reported, but only {submitted} submitted"))
            }
            Ok(Lsn(lsn)) => self.model.durable = lsn,
            Err(ref error) => {
                let is_repeated = matches!(self.log.poll_durable(cx), Poll::Ready(Err(_)));
                if !is_repeated {
                    broken(FAIL_STOP, format!("this error is reported only once: {error}"));
                }
            }
        }
        Poll::Ready(result)
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.model.truncated = first_needed.0 - 1;
        self.log.truncate_prefix(first_needed);
    }
}
