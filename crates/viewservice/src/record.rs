//! What the view service must never forget.

use serde::{Deserialize, Serialize};

use crate::{
    core::ViewState,
    view::{Incarnation, View, ViewNum},
};

/// A log record of the view service.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Record {
    /// The next incarnation was issued.
    IncarnationIssued(Incarnation),
    /// The next view became current.
    NewView(View),
    /// The primary adopted the current view.
    ViewAdopted {
        /// The adopted view.
        view: ViewNum,
        /// Whether the primary also acknowledged it.
        is_acknowledged: bool,
    },
    /// The full state. Earlier records may be truncated.
    Checkpoint(ViewState),
}
