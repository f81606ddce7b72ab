//! Third tier, run by `.ci/long` with optimised nodes: tests that are slow, or that need a browser,
//! proxies or further build tools. `.ci/run` only lints them.

mod addresses;
mod ageing;
mod browser;
mod chromium;
mod clients;
mod dashboard;
mod dev;
mod exclusive;
mod keycloak;
mod lifecycle;
mod membership;
mod memory;
mod migration;
mod mirror_faults;
mod nemesis;
mod oidc;
mod peers;
mod pins;
mod prometheus;
mod purge;
mod retention;
mod routes;
mod samples;
mod sign_in;
mod status;
mod upgrade;
