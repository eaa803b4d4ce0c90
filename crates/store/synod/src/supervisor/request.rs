//! What `lock with` tells its supervisor through their pipe.

use std::{fs::File, io, time::Duration};

use rustix::{
    process::Signal,
    time::{ClockId, clock_gettime},
};
use tokio::{
    io::AsyncReadExt,
    net::unix::pipe,
    time::{Instant, sleep},
};

/// The size of a request: a byte for its kind, and a number. A pipe takes so few bytes all at once.
const REQUEST_BYTES: usize = 1 + size_of::<u64>();

#[derive(Clone, Copy)]
pub(super) enum Request {
    Stop(Stop),
    /// Kill all at this [`system_time`]. A span would be wrong if the sender paused before it wrote.
    Deadline(Duration),
    IgnoreLeftovers,
}

/// What becomes of the processes that a command leaves behind when it ends by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leftovers {
    /// They count as the command, until they have ended too.
    Await,
    /// They run on unsupervised.
    Ignore,
}

/// A reason to signal the command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    /// `lock with` has got this signal, which is for the command alone.
    Forward(Signal),
    TerminateAll,
    /// The deadline has passed, or the pipe is closed.
    KillAll,
}

impl Stop {
    pub(super) fn signal(self) -> Signal {
        match self {
            Self::Forward(signal) => signal,
            Self::TerminateAll => Signal::TERM,
            Self::KillAll => Signal::KILL,
        }
    }
}

/// Returns the time of the monotonic clock, which all processes share.
fn system_time() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().expect("the clock is not negative")
}

impl Request {
    pub(super) fn deadline(deadline: Instant) -> Self {
        // In this order, a pause between the two readings only makes the deadline earlier.
        let now = system_time();
        Self::Deadline(now + deadline.saturating_duration_since(Instant::now()))
    }

    pub(super) fn encode(self) -> [u8; REQUEST_BYTES] {
        let (kind, number) = match self {
            Self::Stop(Stop::Forward(signal)) => (b's', signal.as_raw() as u64),
            Self::Stop(Stop::TerminateAll) => (b't', 0),
            Self::Stop(Stop::KillAll) => (b'k', 0),
            Self::Deadline(time) => (b'd', time.as_micros() as u64),
            Self::IgnoreLeftovers => (b'i', 0),
        };
        let mut bytes = [kind; REQUEST_BYTES];
        bytes[1..].copy_from_slice(&number.to_le_bytes());
        bytes
    }

    fn decode([kind, number @ ..]: [u8; REQUEST_BYTES]) -> Self {
        let number = u64::from_le_bytes(number);
        match (kind, Signal::from_named_raw(number as i32)) {
            (b's', Some(signal)) => Self::Stop(Stop::Forward(signal)),
            (b't', _) => Self::Stop(Stop::TerminateAll),
            (b'd', _) => Self::Deadline(Duration::from_micros(number)),
            (b'i', _) => Self::IgnoreLeftovers,
            _ => Self::Stop(Stop::KillAll),
        }
    }
}

/// The supervisor's end of the pipe.
pub(super) struct Requests {
    pipe: pipe::Receiver,
    deadline: Option<Duration>,
    leftovers: Leftovers,
}

impl Requests {
    pub(super) fn new(pipe: File) -> io::Result<Self> {
        let pipe = pipe::Receiver::from_file(pipe)?;
        Ok(Self { pipe, deadline: None, leftovers: Leftovers::Await })
    }

    pub(super) fn leftovers(&self) -> Leftovers {
        self.leftovers
    }

    /// Reads the first request, which is a deadline. It has passed if `lock with` was paused after the grant.
    pub(super) async fn is_past_first_deadline(&mut self) -> bool {
        let mut bytes = [0; REQUEST_BYTES];
        if self.pipe.read_exact(&mut bytes).await.is_ok()
            && let Request::Deadline(deadline) = Request::decode(bytes)
        {
            self.deadline = Some(deadline);
        }
        self.deadline.is_none_or(|deadline| deadline <= system_time())
    }

    /// Waits until the command must be signalled. Cancel safe.
    pub(super) async fn next_stop(&mut self) -> Stop {
        loop {
            let time_left = self.deadline.map(|deadline| deadline.saturating_sub(system_time()));
            let mut bytes = [0; REQUEST_BYTES];
            let request = tokio::select! {
                biased;
                read = self.pipe.read(&mut bytes) => match read {
                    Ok(REQUEST_BYTES) => Request::decode(bytes),
                    // `lock with` has died, or wants the command killed.
                    _ => return Stop::KillAll,
                },
                () = sleep(time_left.unwrap_or_default()), if time_left.is_some() => return Stop::KillAll,
            };

            match request {
                Request::Stop(stop) => return stop,
                Request::Deadline(deadline) => self.deadline = Some(deadline),
                Request::IgnoreLeftovers => self.leftovers = Leftovers::Ignore,
            }
        }
    }
}
