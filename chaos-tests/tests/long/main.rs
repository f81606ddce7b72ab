//! Clusters of real processes that take minutes. `.ci/long clusters clients` runs them; `.ci/run`
//! only compiles them.

mod clients;
mod membership;
mod nemesis;
mod oidc;
mod upgrade;
