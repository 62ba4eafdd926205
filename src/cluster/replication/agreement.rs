//! Compares the settings that the members of a cluster must share, and decides whose are too weak to lead
//! (`docs/adr/0067`).
//!
//! The settings are examined in order. Each one keeps those of the remaining candidates that rank highest in it, so at
//! least one member can always lead. Later releases may add settings, but must keep the order of the existing ones.

use std::cmp::Reverse;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BufMut as _, Bytes};
use comb_storage::format::sha256;

/// Maximum fingerprints per setting.
const VALUES_MAX: usize = u8::MAX as usize;

/// How members with different values of a setting rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Any member may lead.
    Report = 0,
    /// A value ranks above none, and above a value that fewer members have.
    Require = 1,
    /// Each value is an exemption, so fewer values rank higher.
    Exempt = 2,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Setting {
    name: String,
    rule: Rule,
    /// Sorted and distinct.
    fingerprints: Vec<u32>,
}

/// The fingerprints of a member's settings. The default stands for unknown settings, and is never compared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Profile {
    settings: Vec<Setting>,
    is_absent: bool,
}

impl Profile {
    /// The setting that requires tokens.
    pub const TOKENS: &str = "auth.enabled";
    /// The setting that requires client certificates.
    pub const CLIENT_CERTIFICATES: &str = "tls.client_auth";

    /// A profile that states only whether tokens are required.
    pub fn with_authentication(is_enabled: bool) -> Profile {
        let mut profile = Profile::default();
        profile.add(Profile::TOKENS, Rule::Require, is_enabled.then_some("on"));
        profile
    }

    /// Appends a setting. The order of its values does not matter.
    pub fn add(&mut self, name: &str, rule: Rule, values: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let mut fingerprints: Vec<u32> =
            values.into_iter().map(|value| fingerprint(value.as_ref())).collect();
        fingerprints.sort();
        fingerprints.dedup();
        fingerprints.truncate(VALUES_MAX);
        self.settings.push(Setting { name: name.to_owned(), rule, fingerprints });
    }

    /// The profile of a member that cannot lead now. It only counts towards how many members have a value.
    pub(crate) fn absent(&self) -> Profile {
        Profile { is_absent: true, ..self.clone() }
    }

    /// Keeps of the selected settings only whether they have a value.
    pub fn by_presence(mut self, is_selected: fn(&str) -> bool) -> Profile {
        for setting in
            self.settings.iter_mut().filter(|it| is_selected(&it.name) && !it.fingerprints.is_empty())
        {
            setting.fingerprints = vec![0];
        }
        self
    }

    /// Lets differences in all but the selected settings only be reported.
    pub fn requiring_only(mut self, is_selected: fn(&str) -> bool) -> Profile {
        self.settings.iter_mut().filter(|it| !is_selected(&it.name)).for_each(|it| it.rule = Rule::Report);
        self
    }

    pub fn to_text(&self) -> String {
        STANDARD.encode(self.encode())
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = Vec::new();
        bytes.put_u16_le(self.settings.len() as u16);
        for Setting { name, rule, fingerprints } in &self.settings {
            bytes.put_slice(&[*rule as u8, name.len() as u8, fingerprints.len() as u8]);
            bytes.put_slice(name.as_bytes());
            fingerprints.iter().for_each(|value| bytes.put_u32_le(*value));
        }
        bytes.into()
    }

    /// Accepts the unknown rules and the trailing bytes of a later release.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Profile> {
        let mut profile = Profile::default();
        for _ in 0..bytes.try_get_u16_le().ok()? {
            let (&[rule, name_bytes, values], rest) = bytes.split_first_chunk()?;
            let (name, rest) = rest.split_at_checked(name_bytes.into())?;
            bytes = rest;
            let known = [Rule::Require, Rule::Exempt].into_iter().find(|known| *known as u8 == rule);
            profile.settings.push(Setting {
                name: str::from_utf8(name).ok()?.to_owned(),
                rule: known.unwrap_or(Rule::Report),
                fingerprints: (0..values).map(|_| bytes.try_get_u32_le().ok()).collect::<Option<_>>()?,
            });
        }
        Some(profile)
    }

    /// The settings because of which this member must leave the leadership to one of the `others`.
    pub fn weaknesses(&self, others: &[&Profile]) -> Vec<String> {
        let members = || others.iter().copied().chain([self]);
        let mut candidates: Vec<&Profile> =
            members().filter(|member| !member.is_absent && !member.settings.is_empty()).collect();
        let mut weaknesses = Vec::new();
        for Setting { name, rule, .. } in &self.settings {
            if *rule == Rule::Report || candidates.iter().any(|member| member.values(name).is_none()) {
                continue;
            }
            let holders = |value: &u32| {
                members().filter_map(|member| member.values(name)).filter(|held| held.contains(value)).count()
            };
            let rank = |member: &Profile| {
                let mut shares: Vec<usize> = member.values(name).into_iter().flatten().map(holders).collect();
                shares.sort_by_key(|share| Reverse(*share));
                Some((Reverse(if *rule == Rule::Exempt { shares.len() } else { 0 }), shares))
            };
            let best = candidates.iter().filter_map(|member| rank(member)).max();
            candidates.retain(|member| rank(member) == best);
            if rank(self) < best {
                weaknesses.push(name.clone());
            }
        }
        weaknesses
    }

    /// The settings that both members have, with different values.
    pub(crate) fn differences(&self, other: &Profile) -> Vec<String> {
        let differs =
            |own: &&Setting| other.values(&own.name).is_some_and(|values| values != own.fingerprints);
        self.settings.iter().filter(differs).map(|setting| setting.name.clone()).collect()
    }

    fn values(&self, name: &str) -> Option<&[u32]> {
        self.settings
            .iter()
            .find(|setting| setting.name == name)
            .map(|setting| setting.fingerprints.as_slice())
    }
}

/// Compares the `settings` that a shard reports with those of a shard of the deployment. Returns the settings in which the
/// first is weaker, and all in which they differ. `None` if either text is invalid.
#[must_use]
pub fn compare_settings(own: &str, established: &str) -> Option<(Vec<String>, Vec<String>)> {
    let [own, established] = [own, established].map(|text| Profile::decode(&STANDARD.decode(text).ok()?));
    let (own, established) = (own?, established?);
    // Counting the established shard twice breaks a tie in its favour.
    Some((own.weaknesses(&[&established, &established]), own.differences(&established)))
}

/// Long enough to detect a mistake, and too short to identify a random key.
fn fingerprint(value: &[u8]) -> u32 {
    let [a, b, c, d, ..] = sha256(&[b"comb setting 1", value]);
    u32::from_le_bytes([a, b, c, d])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `secret/keys/exemptions`, in which each letter is a value.
    fn member(text: &str) -> Profile {
        let mut profile = Profile::with_authentication(!text.starts_with('/'));
        let settings = [("secret", Rule::Require), ("keys", Rule::Require), ("paths", Rule::Exempt)];
        for ((name, rule), values) in settings.into_iter().zip(text.split('/')) {
            profile.add(name, rule, values.as_bytes().chunks(1));
        }
        profile
    }

    fn may_lead([a, b, c]: [&Profile; 3]) -> [bool; 3] {
        [a.weaknesses(&[b, c]), b.weaknesses(&[a, c]), c.weaknesses(&[a, b])].map(|names| names.is_empty())
    }

    #[test]
    fn a_member_with_weaker_settings_does_not_lead() {
        for (members, expected) in [
            (["s/", "s/", "/"], [true, true, false]),
            (["s/", "/", "/"], [true, false, false]),
            (["s/", "t/", "t/"], [false, true, true]),
            (["/k", "/", "/k"], [true, false, true]),
            (["/nk", "/kn", "/k"], [true, true, false]),
            (["/k", "/k", "/xyz"], [true, true, false]),
            (["s//p", "s//pq", "s//pq"], [true, false, false]),
            (["s/", "/k", "/k"], [true, false, false]),
        ] {
            assert_eq!(may_lead(members.map(member).each_ref()), expected, "{members:?}");
        }
    }

    #[test]
    fn an_absent_member_breaks_a_tie_but_excludes_no_one_by_itself() {
        let (right, wrong) = (member("s/k"), member("s/x"));
        assert!(wrong.weaknesses(&[&right]).is_empty());
        assert_eq!(wrong.weaknesses(&[&right, &right.absent()]), ["keys"]);
        assert!(member("/").weaknesses(&[&right.absent(), &Profile::default()]).is_empty());
    }

    #[test]
    fn some_member_can_always_lead() {
        let all = ["/", "/k", "/n/", "s", "t", "s/k", "s/n/p", "t/kn/pq", "t//", "s/k/q"].map(member);
        for a in &all {
            for b in &all {
                assert!(all.iter().all(|c| may_lead([a, b, c]).contains(&true)), "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn additions_of_a_later_release_are_ignored_and_truncation_is_detected() {
        let later = member("s/kn/p");
        let bytes = later.encode();
        assert_eq!(Profile::decode(&[&bytes, b"more".as_slice()].concat()).as_ref(), Some(&later));
        assert!((0..bytes.len()).all(|length| Profile::decode(&bytes.slice(..length)).is_none()));
        assert_eq!(later.differences(&member("s/k")), ["keys"]);
    }
}
