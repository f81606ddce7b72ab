//! The verdicts of the `chaos` program.

mod conclusion;
mod leases;
mod model;
mod mutant_edits;
mod mutant_switch;
mod mutant_table;
mod mutant_verdict;
mod outages;
mod overload;
mod refetching;
mod rehearsal;
mod repeats;
mod replay;
mod routes;
mod slot_counts;
mod warnings;
