//! Takes, releases and lists locks.

pub(crate) use comb_broker::locks::{
    Action, ListPermits, LockCall, NAMESPACE, Outcome, Owner, Permit, SLOTS_MAX,
};

use super::{Error, Service};

impl Service {
    pub(crate) async fn change_locks(&self, call: LockCall) -> Result<Vec<Outcome>, Error> {
        Ok(self.run(call).await??)
    }

    /// A page of permits, and where the next one starts.
    pub(crate) async fn permits(&self, page: ListPermits) -> Result<(Vec<Permit>, Option<String>), Error> {
        self.run(page).await
    }
}
