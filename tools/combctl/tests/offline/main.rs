//! `combctl` on directories that a real daemon made: running, stopped, killed, and damaged afterwards.
//!
//! `ctl` runs the tool. The daemon and the words for it are those of the daemon's own tests.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod archive;
mod cluster;
mod compressed;
mod copies;
mod ctl;
mod diagnosis;
mod disk_use;
mod encryption;
mod evidence;
mod fencing;
mod formats;
mod frame_repair;
mod input;
mod inspect;
mod last_commit;
mod later_commits;
mod live;
mod lost_messages;
mod lost_rows;
mod lost_work;
mod mutilated;
mod paged;
mod point_in_time;
mod repeated_commits;
mod replaced;
mod resumes;
mod rollbacks;
mod round_trip;
mod rows;
mod salvage;
mod setups;
mod shards;
mod survivor;
mod tables;
mod transfer;
mod verify;
