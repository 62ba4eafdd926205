//! The list of problems as a metric, and the expiry of certificates.

use std::collections::BTreeMap;

use comb_storage::problems::{Code, List};

use super::page::{Page, by};
use crate::http::App;

/// Every code has a series without names, which counts the problems that no other series does.
pub(super) fn write(page: &mut Page, app: &App, list: &List, shows_names: bool) {
    let mut counts: BTreeMap<_, _> =
        Code::ALL.iter().map(|code| ((*code, None, None), list.omitted(*code))).collect();
    for problem in list.rows() {
        let [queue, group] = [&problem.affected.queue, &problem.affected.group]
            .map(|name| name.as_deref().filter(|_| shows_names));
        *counts.entry((problem.code, queue, group)).or_default() += 1;
    }
    let samples = counts.into_iter().map(|((code, queue, group), count)| {
        let labels = [
            ("code", Some(code.name())),
            ("severity", Some(code.severity().name())),
            ("queue", queue),
            ("group", group),
        ];
        let labels = labels.into_iter().filter_map(|(name, text)| Some((name, text?.to_owned())));
        (labels.collect::<Vec<_>>(), count as f64)
    });
    page.gauges("queen_problems", "Current problems; combctl status has their causes and remedies.", samples);
    let expiries = app.security.validities().into_iter().map(|it| (it.setting, it.until.0 as f64 / 1e6));
    page.gauges(
        "queen_certificate_expiry_timestamp_seconds",
        "When the loaded certificates expire. It is the first expiry in a chain, and the last in a file of authorities.",
        by("setting", expiries),
    );
}
