//! Faults of a node's environment: logs, file limits, disks and clocks.
