//! Lets the demo, `test-all` and the verdict on each layer share one build of their dependencies.
//!
//! Cargo gives a dependency the features that the *selected* packages ask for, and compiles it once
//! for each such set. This package asks for all features that any test needs, and `cargo xtask`
//! selects it in each of these builds. It has neither a test nor a binary, so selecting it compiles
//! no further layer.
//!
//! No crate depends on this one, so a release binary and the registry packages get none of these
//! features. `cargo xtask tidy` says when one is missing here.
