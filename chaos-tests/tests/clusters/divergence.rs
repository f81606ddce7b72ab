//! Restored, cloned and partly deleted data directories.
