//! Keeps records of a new format version out of the log until every member of the cluster can read them.

use super::Staging;
use crate::broker::protocol::RequestError;
use crate::engine::machine::Machine;

impl Staging<'_> {
    /// Whether records of this format version may be staged. It is always true on a single node, and never becomes
    /// false again. Code that only has the state calls `State::allows_format`.
    pub(in crate::broker) fn allows_format(&self, version: u16) -> bool {
        self.state.allows_format(version)
    }

    /// Rejects a request that needs records of this format version too early. `what` names the feature, for example
    /// "the option partitionIdleSeconds". Call it before staging anything.
    pub(in crate::broker) fn require_format(&self, version: u16, what: &str) -> Result<(), RequestError> {
        RequestError::check_format(self.state.format_version(), version, what)
    }

    /// An older member would take such a record for corruption, so staging it is a bug.
    pub(super) fn assert_format(&self, version: u16, name: &str) {
        assert!(
            self.allows_format(version),
            "a {name} record needs format version {version}; check `allows_format` or `require_format` first"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::bench::Bench;
    use crate::format::FORMAT_VERSION;
    use crate::format::attribute::Owner;
    use crate::format::attribute::tests::Label;

    fn mixed_cluster() -> Bench {
        let mut bench = Bench::new();
        bench.core.state.set_format_version(FORMAT_VERSION - 1);
        bench
    }

    #[test]
    fn a_single_node_allows_the_newest_format() {
        assert_eq!(Bench::new().core.with(|cx, _| cx.require_format(FORMAT_VERSION, "a label")), Ok(()));
    }

    #[test]
    fn a_mixed_cluster_rejects_what_needs_the_newest_format() {
        mixed_cluster().core.with(|cx, _| {
            assert!(cx.allows_format(FORMAT_VERSION - 1));
            let error = cx.require_format(FORMAT_VERSION, "a label").expect_err("too early");
            let RequestError::UpgradePending(text) = error else { panic!("{error}") };
            assert!(text.starts_with(&format!("a label needs format version {FORMAT_VERSION}")), "{text}");
        });
    }

    #[test]
    #[should_panic(expected = "a label record needs format version")]
    fn staging_a_record_too_early_is_caught() {
        mixed_cluster().core.with(|cx, _| cx.set_attribute(Owner::Log, Label(1)));
    }
}
