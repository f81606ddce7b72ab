//! Tests that need a quiet machine. Each runs alone, and they share this module so that they run in
//! a row: the other tests have to drain only once.

mod applied_state;
mod chaos;
mod power_cuts;
mod rig;
