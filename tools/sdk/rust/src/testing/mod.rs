//! Tests an application's handlers and lookups against a real daemon.
//!
//! ```no_run
//! use comb_worker::testing::{Daemon, Fault};
//! use comb_worker::{Push, Worker};
//!
//! # async fn test(billing: comb_worker::Effect) -> Result<(), comb_worker::Error> {
//! let daemon = Daemon::start().await?;
//! daemon.client().push(Push::new("orders", 4711)).await?;
//! daemon.run_until_idle(Worker::new(daemon.client()).effect(billing), [Fault::lose_response()]).await?;
//! assert_eq!(daemon.operations("orders").await?[0]["attempts"], 1);
//! # Ok(())
//! # }
//! ```

mod daemon;
mod idle;

pub use daemon::{Daemon, DaemonBuilder};

pub use crate::fault::Fault;
