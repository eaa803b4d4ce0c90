//! Mutants: deliberate bugs that show whether the tests can fail.
//!
//! Each mutant is guarded by [`is_enabled`] at the place where the mistake would be made. Builds
//! with debug assertions contain all mutants, and [`ENV_VAR`] enables one. `cargo xtask mutants`
//! checks that a test catches each. Release builds contain neither the mutants nor their names.

/// The environment variable that names the enabled mutant.
pub const ENV_VAR: &str = "SYNOD_MUTANT";

/// Returns whether the mutant `name` is enabled. Always false without debug assertions.
#[cfg(not(debug_assertions))]
#[inline(always)]
#[must_use]
pub fn is_enabled(_name: &str) -> bool {
    false
}

/// Returns whether the mutant `name` is enabled.
#[cfg(debug_assertions)]
#[must_use]
pub fn is_enabled(name: &str) -> bool {
    use std::sync::OnceLock;
    static ACTIVE: OnceLock<Option<String>> = OnceLock::new();
    ACTIVE.get_or_init(|| std::env::var(ENV_VAR).ok()).as_deref() == Some(name)
}
