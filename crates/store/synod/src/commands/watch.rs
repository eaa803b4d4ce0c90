//! `synod watch`: prints the changes of the keys with a prefix.
//!
//! A position is saved only after the changes before it are printed. A watch that is killed may
//! therefore repeat changes when it resumes, but never skips one. With `--initial` there is no
//! position until the watch has passed its listing.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use datastore::{
    Change, Entry, KeyRange, Scan, Version, Watch, WatchError, Write,
    watch::{Position, WatchEnded},
};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    entries::{describe_deadline, describe_entry, entry_to_json, raw_bytes},
    error::{CliError, Exit},
    features::Feature,
    flags::{ClientFlags, Format},
    output,
    output_file::{self, IfExists, OutputFile},
    signals,
    store::{Client, Need, StoreAddr},
};

/// The shortest time between two saves of the position, each of which syncs the disk.
const MIN_SAVE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between two saves. Without a change, the position follows the other keys.
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an error, which may come at once.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Enough for 20 digits and a comma for each shard.
const MAX_POSITION_BYTES: u64 = 32 * shardmaster::limits::MAX_SHARDS as u64;

/// The flags of `synod watch`.
#[derive(Args, Clone, Debug)]
pub(crate) struct WatchFlags {
    /// Print the changes of keys with this prefix. The default is all keys.
    #[arg(default_value = "", hide_default_value = true, value_parser = raw_bytes())]
    prefix: Bytes,
    /// Save the position in this file, and resume from it if it exists.
    #[arg(long, value_name = "FILE")]
    position: Option<PathBuf>,
    /// Print the existing keys first, as puts, unless the watch resumes.
    #[arg(long)]
    initial: bool,
    /// Exit after this many changes, not counting the existing keys.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    client: ClientFlags,
}

pub(crate) async fn run(flags: &WatchFlags, format: Format) -> Result<(), CliError> {
    let file = flags.position.as_deref().map(PositionFile::open).transpose()?;
    let saved = file.as_ref().and_then(|file| file.saved.clone());
    let should_list = flags.initial && saved.is_none();

    let store_addr = StoreAddr::find(&flags.client, Need::Keys).await?;
    let mut client = store_addr.client(flags.client.timeout)?;
    let range = KeyRange::prefix(flags.prefix.clone());
    let origin = if saved.is_some() { "the saved position" } else { "now on" };
    let watch = client.require(Feature::Watches).await?.watch(range.clone(), saved).await?;
    let listing =
        if should_list { Some(Listing::print(&mut client, range, format).await?) } else { None };

    let mut watcher = Watcher { watch, listing, file, save_time: Instant::now() };
    let mut interruption = pin!(signals::interruption()?);
    watcher.save()?;
    eprintln!("watching the prefix {:?} from {origin}", output::lossy_text(&flags.prefix));

    let mut printed = 0;
    let result = loop {
        if flags.count == Some(printed) {
            break Ok(());
        }
        tokio::select! {
            biased;
            exit = &mut interruption => break Err(CliError::silent(exit)),
            () = sleep_until(watcher.save_time + MAX_SAVE_INTERVAL) => watcher.save()?,
            change = next_change(&mut watcher.watch) => match change {
                // If printing fails, the position is past the change and must not be saved.
                Ok(change) => {
                    if watcher.on_change(&change, format)? {
                        printed += 1;
                    }
                }
                Err(ended) => break Err(ended.into()),
            },
        }
    };
    watcher.save().and(result)
}

/// Waits for the next change, through any outage. Dropping the future loses none.
async fn next_change(watch: &mut Watch) -> Result<Change, WatchEnded> {
    loop {
        match watch.next().await {
            Ok(change) => return Ok(change),
            Err(WatchError::Refused(ended)) => return Err(ended),
            Err(error) => eprintln!("still watching, but a request failed ({error})"),
        }
        sleep(RETRY_DELAY).await;
    }
}

struct Watcher {
    watch: Watch,
    /// The initial listing, until the watch has passed it.
    listing: Option<Listing>,
    file: Option<PositionFile>,
    /// The time of the last call of [`save`](Self::save).
    save_time: Instant,
}

impl Watcher {
    /// Prints a change unless the listing has shown it, and returns whether it did.
    fn on_change(&mut self, change: &Change, format: Format) -> Result<bool, CliError> {
        let is_new = self.listing.as_mut().is_none_or(|listing| listing.apply(change));
        if is_new {
            output::print_line(format_change(change, format))?;
        }
        if !self.watch.has_pending() && self.save_time.elapsed() >= MIN_SAVE_INTERVAL {
            self.save()?;
        }
        Ok(is_new)
    }

    /// Saves the position, unless a watch from there would repeat what the listing has shown.
    fn save(&mut self) -> Result<(), CliError> {
        let position = self.watch.position();
        if self.listing.as_ref().is_some_and(|listing| listing.is_passed_by(position)) {
            self.listing = None;
        }
        if self.listing.is_none()
            && let Some(file) = &mut self.file
        {
            file.save(position)?;
        }
        self.save_time = Instant::now();
        Ok(())
    }
}

/// The keys that `--initial` has printed. They were listed after the watch began, so its first
/// changes may be older.
struct Listing {
    versions: BTreeMap<Bytes, Version>,
    /// The position of the store after the listing.
    end: Position,
}

impl Listing {
    async fn print(client: &mut Client, range: KeyRange, format: Format) -> Result<Self, CliError> {
        let mut versions = BTreeMap::new();
        let mut on_page = |page: Vec<(Bytes, Entry)>| {
            for (key, Entry { value, version, deadline }) in page {
                versions.insert(key.clone(), version);
                let change = Change { key, version, write: Write::Set { value, deadline } };
                output::print_line(format_change(&change, format))?;
            }
            Ok(())
        };
        client.scan(Scan::new(range.clone()), &mut on_page).await?;

        // A new watch begins at the store's present position.
        let watch = client.require(Feature::Watches).await?.watch(range, None).await?;
        Ok(Self { versions, end: watch.position().clone() })
    }

    /// Returns whether `change` is new, by the rules of [`Change::apply_to`] but without values.
    fn apply(&mut self, Change { key, version, write }: &Change) -> bool {
        match (self.versions.get(key), write) {
            (Some(listed), _) if listed >= version => false,
            (_, Write::Set { .. }) => {
                self.versions.insert(key.clone(), *version);
                true
            }
            (None, _) => false,
            (Some(_), Write::Delete) => {
                self.versions.remove(key);
                true
            }
            (Some(_), Write::Append(_) | Write::Deadline(_)) => true,
        }
    }

    fn is_passed_by(&self, position: &Position) -> bool {
        position.versions.iter().zip(&self.end.versions).all(|(seen, end)| seen >= end)
    }
}

/// The file of `--position`.
struct PositionFile {
    file: OutputFile,
    saved: Option<Position>,
}

impl PositionFile {
    fn open(path: &Path) -> Result<Self, CliError> {
        let name = path.display();
        if path == Path::new("-") || path.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(CliError::usage(format!("{name} cannot hold a position: name a file")));
        }

        let mut bytes = Vec::new();
        let read = |file: File| file.take(MAX_POSITION_BYTES).read_to_end(&mut bytes);
        let saved = match File::open(path).and_then(read) {
            Ok(_) => {
                let Ok(position) = output::lossy_text(&bytes).trim_end().parse() else {
                    let hint = "name another file, or delete it";
                    let message = format!("{name} does not hold the position of a watch: {hint}");
                    return Err(CliError::usage(message));
                };
                Some(position)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let message = format!("cannot read {name}: {error}");
                return Err(CliError::new(Exit::Environment, message));
            }
        };
        Ok(Self { file: OutputFile::open(path, IfExists::Replace)?, saved })
    }

    fn save(&mut self, position: &Position) -> Result<(), CliError> {
        if self.saved.as_ref() != Some(position) {
            // After a power cut, the position must not be ahead of the file that has the changes.
            output_file::sync_stdout()?;
            self.file.write(|output| output.write_all(format!("{position}\n").as_bytes()))?;
            self.saved = Some(position.clone());
        }
        Ok(())
    }
}

fn format_change(Change { key, version, write }: &Change, format: Format) -> String {
    let (kind, value, deadline) = match write {
        Write::Set { value, deadline } => ("put", Some(value), *deadline),
        Write::Append(tail) => ("append", Some(tail), None),
        Write::Deadline(deadline) => ("expire", None, *deadline),
        Write::Delete => ("delete", None, None),
    };
    let shows_deadline = deadline.is_some() || matches!(write, Write::Deadline(_));
    let time = deadline.map(output::format_time);

    match format {
        Format::Json => {
            let mut object = entry_to_json(key, value, Some(*version));
            object["change"] = kind.into();
            if shows_deadline {
                object["expires_at"] = json!(time);
            }
            object.to_string()
        }
        Format::Plain => {
            let value = match value {
                Some(value) => output::escape_cell(value),
                None if shows_deadline => time.unwrap_or("never".to_owned()),
                None => String::new(),
            };
            format!("{kind}\t{}\t{value}\t{}", output::escape_cell(key), version.0)
        }
        Format::Table => {
            let sign = if matches!(write, Write::Append(_)) { "+=" } else { "=" };
            let expiry = shows_deadline.then(|| describe_deadline(deadline));
            let entry = describe_entry(key, value.map(|value| (sign, value)), *version, expiry);
            format!("{kind:<6} {entry}")
        }
    }
}

pub(crate) const HELP: &str = "\
Examples:
  synod watch service/
  synod watch service/ --initial --position service.position -o json
  synod watch job/7 --count 1          wait for one change

Prints one change for each key that a commit writes, in order for each key: put, append, expire (a
new deadline) or delete. A key that expires is a delete. If a commit writes a key several times, only
the result is printed. That holds for a transaction, and for Redis commands and scripts that share a
commit, even those of different clients.

Plain output has the change, key, value and version, separated by tabs and with control characters
escaped; use -o json for the exact bytes.

The watch goes on through failovers and outages. It exits with 4 if it has fallen so far behind
that the store has discarded changes, and after `synod node recover`.";
