//! What the view service must never forget.

use serde::{Deserialize, Serialize};

use crate::{
    core::ViewState,
    view::{Incarnation, View, ViewNum},
};

/// One line of its memory.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Record {
    /// This number is used up, one more than the last.
    IncarnationIssued(Incarnation),
    /// This view is in force, with the number behind the last one's.
    NewView(View),
    /// The view in force was adopted by its primary, and perhaps acknowledged too.
    ViewAdopted {
        /// Which view.
        view: ViewNum,
        /// Whether it may be replaced.
        is_acknowledged: bool,
    },
    /// Everything that the records before it are still needed for.
    Checkpoint(ViewState),
}
