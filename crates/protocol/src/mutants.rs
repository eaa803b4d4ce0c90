//! Deliberate bugs, which prove that the tests can fail.
//!
//! Each bug has a name, checked at the place where the mistake would be made. Builds with debug
//! assertions contain all of them, and the environment variable [`ENV_VAR`] activates one:
//! `cargo xtask mutants` demands that some test catches it. In release builds [`is`] is constantly
//! false, so neither the bugs nor their names are in the binary.

/// The environment variable that names the active bug.
pub const ENV_VAR: &str = "SYNOD_MUTANT";

/// Whether the bug `name` is active. Always false without debug assertions.
#[cfg(not(debug_assertions))]
#[inline(always)]
#[must_use]
pub fn is_enabled(_name: &str) -> bool {
    false
}

/// Whether the bug `name` is active.
#[cfg(debug_assertions)]
#[must_use]
pub fn is_enabled(name: &str) -> bool {
    use std::sync::OnceLock;
    static ACTIVE: OnceLock<Option<String>> = OnceLock::new();
    ACTIVE.get_or_init(|| std::env::var(ENV_VAR).ok()).as_deref() == Some(name)
}
