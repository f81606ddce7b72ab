//! The commands for backups and disaster recovery.

mod archive;
mod backup;
mod recover;
mod restore;

pub(super) use self::{archive::Archive, backup::Backup, recover::Recover, restore::Restore};
