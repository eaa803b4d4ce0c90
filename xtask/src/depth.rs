//! The depth at which xtask runs a test. `crates/tools/simulator/src/depth.rs` says what each depth means.

use std::{fmt, process::Command};

/// The environment variable from which a test reads its depth.
const VARIABLE: &str = "SYNOD_DEPTH";
/// The environment variable that names a file, which a test creates if it would do more at another depth.
pub(crate) const MATTERS_VARIABLE: &str = "SYNOD_DEPTH_MATTERS";

/// How many seeds the random tests run, and how far the model checks go.
#[derive(Clone, Copy, Debug, Default, PartialEq, clap::ValueEnum)]
pub(crate) enum Depth {
    /// A tenth of the seeds, and small models, as in the plain `test-all`.
    Shallow,
    /// Enough seeds and states to catch every mutant.
    #[default]
    Full,
    /// Twenty times the seeds, and the largest models.
    Soak,
}

impl Depth {
    /// Lets the tests of `command` run at this depth.
    pub(crate) fn apply(self, command: &mut Command) {
        command.env(VARIABLE, self.to_string());
    }

    /// Lets the tests of `command` run at the depth of a soak, with the seeds of `round`.
    pub(crate) fn apply_soak_round(round: u64, command: &mut Command) {
        command.env(VARIABLE, format!("{}:{round}", Self::Soak));
    }

    /// Returns what `cargo xtask replay` needs after the name of a test to run it at this depth.
    pub(crate) fn replay_option(self) -> String {
        if self == Self::Full { String::new() } else { format!(" --depth {self}") }
    }
}

impl fmt::Display for Depth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Shallow => "shallow",
            Self::Full => "full",
            Self::Soak => "soak",
        })
    }
}
