//! Decides whether a cluster member that starts on a copy has lost an interval (`docs/adr/0103`).
//!
//! A copy that follows another member catches up. It has lost something only if it leads first, as it does when the whole cluster
//! was copied, or if the leader needs its vote. It therefore tells the other members what it is. A leader can fail before its report
//! is committed, so a copy waits for a while before it forgets that.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use comb_broker::evidence::{Loss, LossCause, ReportLoss};
use comb_broker::runtime::Handle;
use comb_broker::runtime::origin::{self, DirectoryCopy};
use comb_broker::tasks;
use comb_cluster::replication::{ClusterStatus, Role};
use comb_storage::io::origin::Renewal;
use comb_storage::io::reservation::Reservation;
use tokio::time::Instant;

use crate::service::Service;

/// A leader that has been ready for this long has committed its first request, because it steps down sooner without a majority.
const REPORT_TIME: Duration = Duration::from_secs(5);

pub(super) struct CopiedMember {
    data: PathBuf,
    /// `None` if the directory is an original.
    loss: Option<Loss>,
    is_settled: Arc<AtomicBool>,
    /// The term of the leader that this member follows, and since when that leader has been ready.
    following: Option<(u64, Instant)>,
    /// The thread is replaced whenever the directory is opened again, because each engine has its own reservation.
    renewal: (Reservation, Option<Renewal>),
    /// The last term in which this member, as the leader, has reported a loss.
    reported_term: u64,
}

impl CopiedMember {
    /// Call it before the directory is opened.
    pub(super) fn inspect(data: PathBuf) -> CopiedMember {
        let loss = origin::inspect(&data).map(|copy| copy.loss);
        CopiedMember {
            loss,
            data,
            is_settled: Arc::default(),
            following: None,
            renewal: (Reservation::default(), None),
            reported_term: 0,
        }
    }

    /// Queues the report of the loss before any other task or request.
    pub(super) fn lead(&mut self, term: u64, handle: &Handle) {
        if self.is_settled.load(Ordering::Acquire) {
            // If this fails, the term has ended.
            if let Some(reporting) = origin::report_power_cut(handle) {
                tasks::spawn(async move { _ = reporting.await });
            }
            return;
        }
        if self.loss.is_some() {
            self.reported_term = term;
        }
        // One copied member does not make a shard outdated, so the other shards decide that.
        let copy = self.loss.map(|loss| DirectoryCopy { loss, is_outdated: false });
        let (settling, is_settled) = (origin::settle(handle, &self.data, copy), Arc::clone(&self.is_settled));
        tasks::spawn(async move {
            match settling.await {
                Ok(()) => is_settled.store(true, Ordering::Release),
                Err(error) => {
                    tracing::warn!(%error, "the data directory is a copy, which this leader could not record")
                }
            }
        });
    }

    /// Tells the other members whether this one is an outdated copy. Call it periodically, also before the member is ready.
    pub(super) fn publish(&self, service: &Service) {
        let is_old =
            self.loss.is_some_and(|loss| loss.is_certain) && !self.is_settled.load(Ordering::Acquire);
        service.status.is_old_copy.store(is_old, Ordering::Relaxed);
    }

    /// Call it periodically while the directory is open.
    pub(super) fn observe(&mut self, status: &ClusterStatus, service: &Service) {
        let reservation = &service.status.meters().reservation;
        if !self.renewal.0.is_same(reservation) {
            self.renewal = (reservation.clone(), Renewal::start(&self.data, reservation));
        }
        let leader = status.leader.as_ref().map(|(id, _)| *id).filter(|id| Some(*id) != status.node);
        let is_ready = status.members.iter().any(|it| Some(it.id) == leader && it.is_ready == Some(true));
        let same = self.following.filter(|(term, _)| *term == status.term);
        self.following = is_ready.then(|| same.unwrap_or_else(|| (status.term, Instant::now())));
        let has_waited = self.following.is_some_and(|(_, since)| since.elapsed() >= REPORT_TIME);
        if (self.loss.is_none() || has_waited) && !self.is_settled.swap(true, Ordering::AcqRel) {
            origin::adopt(&self.data);
        }
        if status.role == Role::Leader
            && self.reported_term != status.term
            && depends_on_copies(status)
            && let Ok(handle) = service.handle().cloned()
        {
            self.reported_term = status.term;
            tasks::spawn(async move {
                if let Err(error) = handle.run(ReportLoss::new(Loss::certain(LossCause::Copy))).await {
                    tracing::error!(%error, "a copy has elected this leader; run `combctl contracts declare-restore`");
                }
            });
        }
    }
}

/// Whether some voters are outdated copies, and the other reachable ones are no majority.
fn depends_on_copies(status: &ClusterStatus) -> bool {
    let voters = || status.members.iter().filter(|member| member.is_voter);
    let originals = voters().filter(|voter| voter.is_reachable == Some(true) && !voter.is_old_copy).count();
    voters().any(|voter| voter.is_old_copy) && originals <= voters().count() / 2
}
