//! The checks that clients make of each response.

mod call_error;
mod lies;
mod lying_server;
