//! Clusters of real processes that take minutes. `.ci/long clusters` runs them; `.ci/run` only
//! compiles them.

mod membership;
mod nemesis;
mod upgrade;
