//! The flag `--html` of `check history`, `demo` and `chaos`, and the page that it writes.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use history_checker::{CheckReport, History};

use crate::{error::CliError, output_file::OutputFile};

/// The time limit for the linearizability search.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// The flag that asks for a history's page.
#[derive(Args, Clone, Debug)]
pub(crate) struct HtmlFlag {
    /// Write a timeline of the history to this self-contained HTML file.
    #[arg(long, value_name = "OUT")]
    html: Option<PathBuf>,
}

impl HtmlFlag {
    /// Opens the file, if the flag is set. Call it first, so that a wrong path fails at once.
    pub(crate) fn open(&self) -> Result<Option<OutputFile>, CliError> {
        self.html.as_deref().map(OutputFile::open_beside_verdict).transpose()
    }
}

/// Writes the page of `history`, whose linearizability check gave `report`.
pub(crate) fn write(
    file: &OutputFile,
    history: &History,
    report: &CheckReport,
) -> Result<(), CliError> {
    file.write(|output| output.write_all(history_checker::timeline(history, report).as_bytes()))
}
