//! What is known about the cluster, and its views.

mod device_space;
mod document;
mod inspect;
mod outlook;
pub mod process;
mod text;

pub use self::document::*;
pub use self::inspect::{DaemonState, Inspector, InspectorParts};
pub use self::text::summary::Urgency;
