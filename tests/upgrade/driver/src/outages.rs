//! Measures how long a key was unavailable: from a request until the key was next served.

use std::{cmp::Reverse, collections::BTreeMap, fmt, ops::Range, time::Duration};

use history_checker::{Invocation, Operation, ReturnValue};

use crate::programs::Release;

/// All requests for each key, also those within a transaction.
///
/// The releases are kept apart, so that the clients of one cannot hide an outage of the other.
#[derive(Default)]
pub(crate) struct Accesses(BTreeMap<(Release, Vec<u8>), Vec<Operation>>);

impl Accesses {
    /// Notes a request that was sent and served at the two ends of `period`.
    pub(crate) fn record(&mut self, release: Release, key: &[u8], period: Range<u64>) {
        // Only the key and the times count, so each request can stand as a get.
        let get = Operation::invoked(0, 0, period.start, Invocation::Get { key: key.to_vec() });
        let requests = self.0.entry((release, key.to_vec())).or_default();
        requests.push(get.completed(period.end, ReturnValue::Done));
    }

    /// Returns the longest outage of each key, the longest of all first. The time within the `excused`
    /// periods does not count.
    pub(crate) fn outages(&self, excused: &[Range<u64>]) -> Vec<Outage> {
        let excused = merged(excused);
        let outages = self.0.iter().map(|((release, key), requests)| {
            let length = |requests| process_cluster::longest_outage(requests, u64::MAX, &excused);
            let slowest = requests.chunks(1).max_by_key(|request| length(request));
            Outage {
                length: length(requests),
                key: String::from_utf8_lossy(key).into_owned(),
                release: *release,
                start: Duration::from_nanos(slowest.map_or(0, |request| request[0].call_time)),
            }
        });

        let mut outages: Vec<_> = outages.collect();
        outages.sort_by_key(|outage| Reverse(outage.length));
        outages
    }
}

/// Returns periods that cover the same time, and do not overlap.
fn merged(periods: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut sorted = periods.to_vec();
    sorted.sort_by_key(|period| period.start);

    let mut merged = Vec::<Range<u64>>::new();
    for period in sorted {
        match merged.last_mut() {
            Some(last) if period.start <= last.end => last.end = last.end.max(period.end),
            _ => merged.push(period),
        }
    }
    merged
}

/// Describes periods, such as `17.2 to 17.8 s, 40.1 to 40.5 s`.
pub(crate) fn describe_periods(periods: &[Range<u64>]) -> String {
    if periods.is_empty() {
        return "none".to_owned();
    }

    let seconds = |nanos| Duration::from_nanos(nanos).as_secs_f64();
    let describe = |period: &Range<u64>| {
        format!("{:.1} to {:.1} s", seconds(period.start), seconds(period.end))
    };
    periods.iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// A time for which the clients of a release have waited for a key.
pub(crate) struct Outage {
    pub(crate) length: Duration,
    key: String,
    release: Release,
    /// The time at which the key's slowest request was sent.
    start: Duration,
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { length, key, release, start } = self;
        let start = start.as_secs_f64();
        write!(f, "{} ms ({key}, {release} clients, at {start:.1} s)", length.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn other_release_hides_no_outage_and_a_kill_excuses_only_its_own_time() {
        let mut accesses = Accesses::default();
        accesses.record(Release::Old, b"k", SECOND..6 * SECOND);
        accesses.record(Release::New, b"k", SECOND..2 * SECOND);
        assert_eq!(accesses.outages(&[])[0].to_string(), "5000 ms (k, old clients, at 1.0 s)");

        let kills = [0..2 * SECOND, 5 * SECOND..9 * SECOND];
        assert_eq!(accesses.outages(&kills)[0].length, Duration::from_secs(3));
    }

    #[test]
    fn stall_during_a_kill_is_excused_once() {
        let mut accesses = Accesses::default();
        accesses.record(Release::Old, b"k", 0..9 * SECOND);

        let periods = [3..6, 1..4, 4..5].map(|period| period.start * SECOND..period.end * SECOND);
        assert_eq!(accesses.outages(&periods)[0].length, Duration::from_secs(4));
    }
}
