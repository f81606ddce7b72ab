//! Builds against a cluster without a quorum, or without room.
