//! Tests that need a quiet machine. Each runs alone. They share this module so that they run
//! consecutively, and the other tests have to drain only once.

mod attacks;
mod ca_rotation;
mod chaos;
mod overload;
