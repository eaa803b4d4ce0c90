//! Shows the layers at work in the simulator, in a browser. `cargo xtask lab` starts it.
//!
//! A [`Run`] is a list of commands for one of the simulations in [`layer_simulations`]. It yields
//! a [`Frame`] for each event: the whole state, and a sentence. The page only draws frames. To go on
//! from an earlier frame, it sends the commands up to that frame, which are then run again.
//!
//! ```
//! let mut run = lab::Run::default();
//! let frames = run.execute("start paxos\nuntil \"becomes the leader\"")?;
//! let nodes = &frames.last().expect("the election has frames").observation.nodes;
//! assert!(nodes.iter().any(|node| node.view.is_leader));
//! # anyhow::Ok(())
//! ```
//!
//! # Where to start reading
//!
//! `run.rs` for the text of a run, `session.rs` for its events, and `layers.rs` for the commands of
//! each layer. The sentences come from [`layer_simulations::present`]. `docs/guides/lab.md` is the guide.

mod arguments;
mod catalog;
mod layers;
mod page;
mod run;
mod server;
mod session;
mod worker;

pub use catalog::{Catalog, Script};
pub use layers::LAYERS;
pub use page::{Assets, export, export_broken, export_guided};
pub use run::Run;
pub use server::serve;
pub use session::Frame;
pub use worker::{Worker, work};
