//! `synod scan`: lists a range of keys in byte order, page by page.

use bytes::Bytes;
use clap::Args;
use datastore::{Entry, KeyRange, Projection, Scan};
use serde_json::json;

use crate::{
    entries::{format_entry, raw_bytes},
    error::CliError,
    flags::Format,
    output,
    store::Client,
};

/// The flags of `synod scan`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ScanFlags {
    /// List only keys with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    #[arg(value_parser = raw_bytes())]
    prefix: Bytes,
    /// List only keys from this one on.
    #[arg(long, value_name = "KEY", value_parser = raw_bytes())]
    start: Option<Bytes>,
    /// List only keys after this one, such as the last one of an earlier scan.
    #[arg(long, value_name = "KEY", value_parser = raw_bytes())]
    after: Option<Bytes>,
    /// List only keys before this one.
    #[arg(long, value_name = "KEY", value_parser = raw_bytes())]
    end: Option<Bytes>,
    /// List at most this many keys.
    #[arg(long)]
    limit: Option<usize>,
    /// Print keys without their values.
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys.
    #[arg(long)]
    count_only: bool,
}

impl ScanFlags {
    /// Returns the keys that meet all given bounds.
    fn range(&self) -> KeyRange {
        let prefix = KeyRange::prefix(self.prefix.clone());
        // The range of a single key ends at the next possible key.
        let after = self.after.clone().and_then(|key| KeyRange::single(key).end);
        let starts = [self.start.clone(), after].into_iter().flatten();
        let ends = [self.end.clone(), prefix.end].into_iter().flatten();
        KeyRange { start: starts.fold(prefix.start, Ord::max), end: ends.min() }
    }
}

pub(crate) async fn run(
    client: &mut Client,
    flags: &ScanFlags,
    format: Format,
) -> Result<(), CliError> {
    let has_values = !flags.keys_only && !flags.count_only;
    let projection = if has_values { Projection::Values } else { Projection::Keys };
    let scan = Scan { range: flags.range(), limit: flags.limit.unwrap_or(usize::MAX), projection };

    let mut count = 0;
    let mut ambiguous = 0_u64;
    let mut on_page = |page: Vec<(Bytes, Entry)>| {
        count += page.len();
        if flags.count_only || page.is_empty() {
            return Ok(());
        }
        let mut lines = Vec::new();
        for (key, entry) in &page {
            let line = format_entry(key, entry, projection, format);
            if key.contains(&b'\t') || line.contains(&b'\n') {
                ambiguous += 1;
            }
            lines.push(line);
        }
        output::print_data(&lines.join(&b'\n'))
    };
    client.scan(scan, &mut on_page).await?;

    if flags.count_only {
        let text = count.to_string();
        return output::print_result(format, &json!({"count": count}), &text, &text);
    }
    if ambiguous > 0 && format == Format::Plain {
        eprintln!(
            "{ambiguous} entries contain tabs or newlines: use -o json for unambiguous output"
        );
    }
    Ok(())
}

pub(crate) const HELP: &str = "\
Examples:
  synod scan --prefix user/ --limit 10
  synod scan --prefix user/ --limit 10 --after user/ada     the next ten
  synod scan --start log/2026-01 --end log/2026-02
  synod scan --prefix user/ --count-only

Keys come in byte order, and none comes twice. A scan is not a snapshot: it may show a part of the
writes that happen meanwhile. Use synod backup for one. Plain output has lines of key, tab, value;
use -o json for deadlines, or if the data contains tabs or newlines.";
