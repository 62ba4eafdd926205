//! Tests of the Raft log on the simulated disk.
