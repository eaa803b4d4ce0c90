//! The hardware of one machine: its view of the network, its disk and its wall clock.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use net::{FaultInjector, Network};

use crate::{Condition, Volume};

/// The hardware of a server or a client, from [`Hardware::add_machine`](crate::Hardware::add_machine).
///
/// It outlasts the processes that run on it. Starting and ending those is left to the harness.
pub struct Machine {
    name: String,
    network: Arc<dyn Network>,
    links: FaultInjector,
    drive: Mutex<Drive>,
    /// How many seconds the wall clock is ahead.
    clock_error: AtomicI64,
}

/// The place for a volume. The faults of a disk stay here when its volume is exchanged.
struct Drive {
    volume: Option<Arc<Volume>>,
    condition: Condition,
    added_latency: Duration,
}

impl Machine {
    pub(crate) fn new(name: &str, network: Arc<dyn Network>, links: FaultInjector) -> Self {
        let drive =
            Drive { volume: None, condition: Condition::Sound, added_latency: Duration::ZERO };
        let clock_error = AtomicI64::new(0);
        Self { name: name.to_owned(), network, links, drive: drive.into(), clock_error }
    }

    /// Returns the name by which a [`Fault`](crate::Fault) refers to this machine.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the network as this machine sees it.
    pub fn network(&self) -> Arc<dyn Network> {
        Arc::clone(&self.network)
    }

    /// Returns the time of day on this machine's clock.
    pub fn time_of_day(&self) -> SystemTime {
        let seconds = self.clock_error.load(Relaxed);
        let error = Duration::from_secs(seconds.unsigned_abs());
        if seconds < 0 { SystemTime::now() - error } else { SystemTime::now() + error }
    }

    /// Returns the data directory, if the machine has one. After a power cut it is another volume.
    pub fn volume(&self) -> Option<Arc<Volume>> {
        self.drive.lock().unwrap().volume.clone()
    }

    /// Gives the machine `volume` in place of the one that it has.
    pub fn insert_volume(&self, volume: Arc<Volume>) {
        let mut drive = self.drive.lock().unwrap();
        volume.set(drive.condition);
        volume.slow_down(drive.added_latency);
        drive.volume = Some(volume);
    }

    /// Takes the volume out of the machine.
    pub fn remove_volume(&self) -> Option<Arc<Volume>> {
        self.drive.lock().unwrap().volume.take()
    }

    /// Cuts the power: the volume loses some of what was not synced, and the answers of the name server are
    /// forgotten.
    ///
    /// End the machine's tasks after this call. Their destructors can then save nothing.
    pub fn cut_power(&self) {
        let mut drive = self.drive.lock().unwrap();
        drive.volume = drive.volume.take().map(|volume| volume.cut_power());
        self.forget_names();
    }

    /// Forgets all answers of the name server, as a new process does.
    pub fn forget_names(&self) {
        self.links.forget_names(&self.name);
    }

    pub(crate) fn set_disk(&self, condition: Condition) {
        let mut drive = self.drive.lock().unwrap();
        drive.condition = condition;
        if let Some(volume) = &drive.volume {
            volume.set(condition);
        }
    }

    pub(crate) fn slow_down_disk(&self, time: Duration) {
        let mut drive = self.drive.lock().unwrap();
        drive.added_latency = time;
        if let Some(volume) = &drive.volume {
            volume.slow_down(time);
        }
    }

    pub(crate) fn set_clock_error(&self, seconds: i64) {
        self.clock_error.store(seconds, Relaxed);
    }
}
