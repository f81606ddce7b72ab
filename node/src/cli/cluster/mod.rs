//! The commands that change the nodes and settings of a cluster.

mod apply;
mod finalize;
mod node;
mod plan;
mod settings;

pub use self::apply::document::ClusterDocument;
pub(super) use self::{
    apply::Apply, finalize::Finalize, node::Node, plan::Plan, settings::Settings,
};
