//! Power loss at every point of a workload, checked against a model of what must survive.
//!
//! A *crash image* is one state that the simulated disk can have after power loss.

use std::io;

use protocol::{Log, Lsn, Rng};
use simulator::event;
use wal::await_durable;
use wal::internals::read_records;
use wal::internals::{DiskOp, FaultKind};
use wal::{Config, FileLog, OpenError, Recovered, SimDisk};

use super::{init_sim, open_sim, tiny_config, transient_fault, try_open_sim};
use Step::{AppendLarge, AppendSmall, Reopen, Rotate, Submit, Truncate};

/// One step of a workload.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Appends a record of a few bytes.
    AppendSmall,
    /// Appends a record of several sectors.
    AppendLarge,
    /// Submits the appended records and waits until they are durable.
    Submit,
    /// Starts a new segment.
    Rotate,
    /// Truncates all durable records except the last.
    Truncate,
    /// Restarts the process without power loss.
    Reopen,
}

/// The records that must or may be recovered.
#[derive(Clone, Default)]
pub(super) struct Model {
    /// All submitted records.
    pub(super) submitted: Vec<Vec<u8>>,
    /// Highest LSN that must survive.
    pub(super) durable: u64,
    /// Records below this LSN may be missing.
    pub(super) first_needed: u64,
}

/// Asserts that the recovered records agree with their model.
pub(super) fn assert_matches_model(recovered: &Recovered, model: &Model) {
    let Model { submitted, durable, first_needed } = model;
    let first = recovered.first_lsn.0;
    let last = recovered.last_lsn().0;
    assert!(last >= *durable, "Durable: record {durable} was durable, but recovery ends at {last}");
    assert!(
        first <= 1.max(*first_needed),
        "Truncation: record {first_needed} is needed, but recovery starts at {first}"
    );

    let written = submitted.get(first as usize - 1..last as usize);
    simulator::assert_same!(
        written,
        Some(&recovered.records[..]),
        "Intact: the log has records that were never written"
    );
}

/// Unwraps the result of a recovery from a disk without corruption.
pub(super) fn opened<T>(result: Result<T, OpenError>) -> T {
    result.unwrap_or_else(|error| panic!("Reopening: {error}"))
}

/// The events that have led to the crash image under test. They are printed only if its check fails.
#[derive(Default)]
struct Crashes {
    events: Vec<String>,
}

impl Crashes {
    /// Ends the trace of `disk`, and checks the crash images after each change from `from` on.
    /// `check` also learns whether that was the last change.
    fn check_each(
        &mut self,
        disk: &SimDisk,
        from: usize,
        max_images: usize,
        rng: &mut Rng,
        mut check: impl FnMut(&mut Self, &SimDisk, bool),
    ) {
        let end = disk.trace_len();
        let trace = disk.take_trace().unwrap();
        let depth = self.events.len();
        let changes = if simulator::is_tracing() { trace.describe() } else { Vec::new() };

        trace.for_each_crash_image(from, max_images, rng, |point, image| {
            self.events
                .extend(changes.iter().take(point).map(|change| format!("  disk: {change}")));
            self.events.push(format!("the power fails after {point} of {end} disk operations"));
            self.events.push("the log recovers".to_owned());
            let is_last = point == end;
            check(self, image, is_last);
            self.events.truncate(depth);
        });
    }
}

impl Drop for Crashes {
    fn drop(&mut self) {
        for line in &self.events {
            event!("{line}");
        }
    }
}

/// A log and its model.
#[derive(Default)]
struct Workload {
    config: Config,
    disk: SimDisk,
    log: Option<FileLog>,
    queued: Vec<Vec<u8>>,
    model: Model,
    appended: u64,
}

impl Workload {
    fn new() -> Self {
        Self::with_config(tiny_config())
    }

    fn with_config(config: Config) -> Self {
        simulator::begin_run();
        let mut workload = Self { config, ..Self::default() };
        init_sim(&workload.disk, config);
        workload.reopen();
        workload
    }

    fn reopen(&mut self) {
        event!("the process starts, and opens the log");
        self.log = None;
        self.queued.clear();

        let (log, recovered) = opened(try_open_sim(&self.disk, self.config));
        assert_matches_model(&recovered, &self.model);
        // Recovered records must survive from now on, and lost ones must not reappear.
        self.model.durable = recovered.last_lsn().0;
        self.model.submitted.truncate(self.model.durable as usize);
        self.log = Some(log);
    }

    fn log(&mut self) -> &mut FileLog {
        self.log.as_mut().expect("the log is open")
    }

    fn append(&mut self, size: usize) {
        self.appended += 1;
        let mut record = vec![self.appended as u8; size];
        record[..8].copy_from_slice(&self.appended.to_le_bytes());
        self.log().append(&record);
        self.queued.push(record);
        let lsn = self.model.submitted.len() + self.queued.len();
        event!("the replica appends record {lsn}, of {size} bytes");
    }

    fn submit(&mut self) -> io::Result<()> {
        if self.queued.is_empty() {
            return Ok(());
        }
        self.model.submitted.append(&mut self.queued);
        event!("the replica submits, and waits for the report");
        self.log().submit();
        let last = Lsn(self.model.submitted.len() as u64);
        self.model.durable = await_durable(self.log(), last)?.0;
        Ok(())
    }

    fn truncate(&mut self, first_needed: u64) {
        event!("the replica truncates below record {first_needed}");
        self.model.first_needed = first_needed;
        self.log().truncate_prefix(Lsn(first_needed));
    }

    fn step(&mut self, step: Step) -> io::Result<()> {
        match step {
            AppendSmall => self.append(20),
            AppendLarge => self.append(1500),
            Submit => self.submit()?,
            Rotate => {
                event!("the log starts a new segment");
                self.log().wal().rotate();
            }
            Truncate => {
                self.truncate(self.model.durable.max(1));
                event!("the idle log is asked for a mark");
                self.log().wal().flush_mark();
            }
            Reopen => self.reopen(),
        }
        Ok(())
    }

    fn run(&mut self, steps: &[Step]) {
        for step in steps {
            self.step(*step).unwrap();
        }
    }

    /// Runs `step` and checks up to `max_images` crash images after each disk change. On one image
    /// in 16, also crashes during recovery. Returns the number of images checked.
    fn crash_during(&mut self, step: Step, max_images: usize, rng: &mut Rng) -> u64 {
        let durable_before = self.model.durable;
        self.disk.start_trace();
        self.run(&[step]);

        // Until the step completes, only the records that were already durable must survive.
        let during = Model { durable: durable_before, ..self.model.clone() };
        let mut images = 0;
        let sampler = &mut Rng::new(rng.next_u64());
        Crashes::default().check_each(
            &self.disk,
            0,
            max_images,
            sampler,
            |crashes, image, is_last| {
                let model = if is_last { &self.model } else { &during };
                assert_matches_model(&opened(read_records(image)), model);
                images += 1;
                if rng.below(16) == 0 {
                    images += crash_during_recovery(crashes, image, self.config, model, rng);
                }
            },
        );
        images
    }
}

/// Recovers from a crash image, and crashes again after each disk change that recovery makes.
fn crash_during_recovery(
    crashes: &mut Crashes,
    image: &SimDisk,
    config: Config,
    model: &Model,
    rng: &mut Rng,
) -> u64 {
    image.start_trace();
    let (_log, recovered) = opened(try_open_sim(image, config));
    assert_matches_model(&recovered, model);

    let mut images = 0;
    crashes.check_each(image, 1, 2, rng, |_, second_image, is_last| {
        let found = opened(read_records(second_image));
        assert_matches_model(&found, model);
        // Once `open` has returned, the caller may have acted on the recovered records.
        if is_last {
            simulator::assert_same!(
                found,
                recovered,
                "Durable: the second recovery finds other records"
            );
        }
        images += 1;
    });
    images
}

#[test]
fn every_small_workload_survives_every_crash() {
    const STEPS: [Step; 6] = [AppendSmall, AppendLarge, Submit, Rotate, Truncate, Reopen];
    let (max_steps, max_images, min_images) =
        if simulator::is_soak() { (4, 24, 100_000) } else { (3, 6, 5_000) };

    let mut rng = Rng::new(0);
    let mut images = 0;
    for length in 1..=max_steps {
        for number in 0..STEPS.len().pow(length) {
            // Each digit of `number`, in base `STEPS.len()`, selects one step.
            let step = |index| STEPS[number / STEPS.len().pow(index) % STEPS.len()];
            let earlier: Vec<Step> = (1..length).map(step).collect();
            let mut workload = Workload::new();
            workload.run(&[AppendSmall, AppendLarge, Submit]);
            workload.run(&earlier);
            images += workload.crash_during(step(0), max_images, &mut rng);
        }
    }
    simulator::assert_choice(images >= min_images, "the workloads have thousands of crash images");
}

#[test]
fn rotation_and_recycling_survive_every_crash() {
    simulator::seeds(1, |seed| {
        let mut workload = Workload::new();
        let mut rng = Rng::new(seed);
        workload.run(&[AppendSmall, Submit]);
        for step in
            [AppendLarge, Submit, AppendLarge, Submit, AppendLarge, Submit, Truncate].repeat(15)
        {
            workload.crash_during(step, 6, &mut rng);
        }
        let segments = workload.log().wal().stats().segments;
        assert!(segments <= 2, "{segments} segments remain for one needed record");
    });
}

/// A segment that is smaller than the current one is removed instead of recycled.
#[test]
fn growing_segments_survive_every_crash() {
    let config = Config { first_segment_bytes: 8 << 10, segment_bytes: 64 << 10, ..tiny_config() };
    simulator::seeds(1, |seed| {
        let mut workload = Workload::with_config(config);
        let mut rng = Rng::new(seed);
        for step in [AppendLarge, Submit, Reopen, Rotate, Rotate, Truncate].repeat(4) {
            workload.crash_during(step, 6, &mut rng);
        }
    });
}

/// The pages of a failed sync look clean, so a second sync succeeds without writing them.
#[test]
fn failed_sync_is_never_reported_durable() {
    simulator::seeds(8, |seed| {
        for after in 0..24 {
            let mut workload = Workload::new();
            workload.disk.inject_fault(transient_fault(DiskOp::Sync, after, FaultKind::Eio));
            event!("the disk will fail one sync, after {after} that succeed");

            let mut has_failed = false;
            for step in
                [AppendSmall, Submit, AppendLarge, Submit, Rotate, AppendSmall, Submit].repeat(4)
            {
                let before = workload.model.durable;
                if let Err(error) = workload.step(step) {
                    event!("  {error}");
                    has_failed = true;
                }
                assert!(
                    !has_failed || workload.model.durable == before,
                    "Fail-stop: a record is reported durable after the error"
                );
            }

            workload.disk.clear_faults();
            if has_failed && seed % 2 == 0 {
                workload.reopen();
            }
            event!("the power fails");
            workload.disk.crash(seed);
            workload.reopen();
        }
    });
}

/// All records have the same size, so a stale record lies exactly where the next one is expected.
#[test]
fn stale_records_in_recycled_segment_are_ignored() {
    let mut workload = Workload::new();
    for round in 0..200u64 {
        workload.append(200);
        workload.run(&[Submit]);
        workload.truncate(round.saturating_sub(5).max(1));
        event!("a copy of the disk loses power, and recovers");
        let (_, recovered) = opened(try_open_sim(&workload.disk.crash_image(round), tiny_config()));
        assert_matches_model(&recovered, &workload.model);
    }
}

/// A failed recovery can leave a copy of the last segment whose header is only in the page cache.
/// The next recovery must not remove the original before that header is durable.
#[test]
fn crash_during_repeated_recovery_loses_nothing() {
    let config = tiny_config();
    for after in 0.. {
        let disk = SimDisk::new();
        let (mut log, _) = open_sim(&disk, config);
        log.append(b"vote");
        log.submit();
        drop(log);

        disk.inject_fault(transient_fault(DiskOp::Sync, after, FaultKind::Eio));
        if try_open_sim(&disk, config).is_ok() {
            break;
        }

        simulator::begin_run();
        event!("a log with one record fails to recover after {after} syncs, and recovers again");
        disk.start_trace();
        let (log, _) = open_sim(&disk, config);
        drop(log);
        Crashes::default().check_each(&disk, 0, 4, &mut Rng::new(after), |_, image, _| {
            assert_eq!(opened(read_records(image)).records, [b"vote"]);
        });
    }
}
