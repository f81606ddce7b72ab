//! The commands that are meant for scripts and other programs.

mod get;
mod manuals;
mod ready;

pub(super) use self::{
    get::Get,
    manuals::{Completions, Man},
    ready::Ready,
};
