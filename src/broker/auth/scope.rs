//! The queues that a token is restricted to.

use std::cmp::Ordering;
use std::sync::Arc;

use wildmatch::WildMatchPattern;

/// Queue name patterns in which `*` matches any text. Cheap to clone; scopes with the same patterns are equal.
#[derive(Clone, Debug)]
pub struct QueueScope(Arc<Patterns>);

#[derive(Debug)]
struct Patterns {
    sorted: Vec<String>,
    /// NUL takes the place of `?`, which is an ordinary character in queue names.
    wildcards: Vec<WildMatchPattern<'*', '\0'>>,
}

impl QueueScope {
    pub(crate) fn new(patterns: &[&str]) -> QueueScope {
        let mut sorted: Vec<String> = patterns.iter().map(|&pattern| pattern.to_owned()).collect();
        sorted.sort();
        sorted.dedup();
        let wildcards = sorted.iter().filter(|pattern| pattern.contains('*') && !pattern.contains('\0'));
        let wildcards = wildcards.map(|pattern| WildMatchPattern::new(pattern)).collect();
        QueueScope(Arc::new(Patterns { sorted, wildcards }))
    }

    pub fn patterns(&self) -> &[String] {
        &self.0.sorted
    }

    /// Internal and deleted queues have an empty name and are in no scope.
    pub fn contains(&self, queue: &str) -> bool {
        !queue.is_empty()
            && (self.0.sorted.binary_search_by(|pattern| pattern.as_str().cmp(queue)).is_ok()
                || self.0.wildcards.iter().any(|pattern| pattern.matches(queue)))
    }

    /// Whether the scope contains every name that these patterns match.
    pub fn covers(&self, patterns: &[String]) -> bool {
        patterns.iter().all(|pattern| self.contains(pattern))
    }

    /// Whether the scope contains any name that a pattern matches.
    pub fn overlaps(&self, pattern: &str) -> bool {
        fn ends(pattern: &str) -> Option<(&str, &str)> {
            Some((pattern.split_once('*')?.0, pattern.rsplit_once('*')?.1))
        }
        let Some((prefix, suffix)) = ends(pattern) else { return self.contains(pattern) };
        let wildcard = WildMatchPattern::<'*', '\0'>::new(pattern);
        // If both have a star, a name can hold the middle parts of both, so only their ends have to agree.
        self.0.sorted.iter().any(|own| match ends(own) {
            None => !own.is_empty() && wildcard.matches(own),
            Some((start, end)) => {
                (start.starts_with(prefix) || prefix.starts_with(start))
                    && (end.ends_with(suffix) || suffix.ends_with(end))
            }
        })
    }
}

impl Ord for QueueScope {
    fn cmp(&self, other: &QueueScope) -> Ordering {
        self.patterns().cmp(other.patterns())
    }
}

impl PartialOrd for QueueScope {
    fn partial_cmp(&self, other: &QueueScope) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for QueueScope {
    fn eq(&self, other: &QueueScope) -> bool {
        self.patterns() == other.patterns()
    }
}

impl Eq for QueueScope {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_overlaps_a_scope_if_some_name_matches_both() {
        let scope = QueueScope::new(&["orders.*", "mail", "eu.*.log"]);
        for pattern in ["*", "orders.eu", "orders.eu.*", "ord*", "*.paid", "m*l", "eu.a*g"] {
            assert!(scope.overlaps(pattern), "{pattern}");
        }
        for pattern in ["orders", "billing.*", "mail.*", "eu.*.txt", "m*x"] {
            assert!(!scope.overlaps(pattern), "{pattern}");
        }
    }

    #[test]
    fn patterns_match_whole_names_and_only_the_star_is_special() {
        let scope = QueueScope::new(&["orders.*", "mail", "*.é?", ""]);
        for queue in ["orders.", "orders.eu.paid", "orders.*", "mail", "x.é?"] {
            assert!(scope.contains(queue), "{queue}");
        }
        for queue in ["orders", "ordersXeu", "Orders.eu", "my.orders.eu", "mail2", "x.éa", "*", ""] {
            assert!(!scope.contains(queue), "{queue}");
        }
    }
}
