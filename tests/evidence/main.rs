//! Contracts and the ledger of operations, against the real daemon over HTTP.
//!
//! `matrix` has one test for each way in which a worker, a provider, a relay or the daemon fails between an effect and its
//! acknowledgement, and what must be known afterwards. `numbers` has the metrics, `rules` the rest of what docs/features/EVIDENCE.md promises. `storm` does all of
//! it at random, with the provider's own books as the judge.
//!
//! `desk` is a contracted group and the words that its workers speak, `provider` somebody else's system, `books` a worker's own
//! database, `worker` a worker as a process of its own, to be killed.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod books;
mod decisions;
mod deletion;
mod failure_step;
mod identity;
mod local_commit;
mod lookup;
mod lost_interval;
mod matrix;
mod numbers;
mod order;
mod policies;
mod record;
mod relay;
mod rename;
mod repeats;
mod reruns;
mod results;
mod rules;
mod storm;
mod worker;
