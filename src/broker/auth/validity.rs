//! The validity periods of certificates. They are only reported; rustls enforces them.

use comb_storage::types::WallTime;
use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode as _, Tag, Tagged as _};
use rustls::pki_types::CertificateDer;

const RENEWAL_US: u64 = 14 * 86_400 * 1_000_000;

/// When the certificates of a file can be used.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    pub setting: &'static str,
    pub is_authority: bool,
    pub from: WallTime,
    pub until: WallTime,
}

impl Validity {
    /// A chain needs all of its certificates.
    pub fn of_chain(setting: &'static str, chain: &[CertificateDer<'_>]) -> Option<Validity> {
        let (from, until) = chain.iter().filter_map(period).reduce(|a, b| (a.0.max(b.0), a.1.min(b.1)))?;
        Some(Validity { setting, is_authority: false, from, until })
    }

    /// A bundle may keep a replaced authority, so the last expiry counts.
    pub(crate) fn of_authorities(setting: &'static str, all: &[CertificateDer<'_>]) -> Option<Validity> {
        let (from, until) = all.iter().filter_map(period).max_by_key(|(_, until)| *until)?;
        Some(Validity { setting, is_authority: true, from, until })
    }

    /// Two weeks before the expiry, or a quarter of the period for a short-lived certificate.
    pub fn renew_by(&self) -> WallTime {
        WallTime(self.until.0 - RENEWAL_US.min(self.until.0.saturating_sub(self.from.0) / 4))
    }
}

/// In `TBSCertificate` (RFC 5280), the validity is the third sequence, after the signature algorithm and the issuer.
fn period(certificate: &CertificateDer<'_>) -> Option<(WallTime, WallTime)> {
    let parts = Vec::<AnyRef<'_>>::from_der(certificate).ok()?;
    let fields = elements(*parts.first()?)?;
    let times = elements(fields.into_iter().filter(|field| field.tag() == Tag::Sequence).nth(2)?)?;
    Some((time(*times.first()?).unwrap_or_default(), time(*times.get(1)?)?))
}

fn elements(sequence: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
    sequence.decode_as().ok()
}

fn time(value: AnyRef<'_>) -> Option<WallTime> {
    let since_1970 = match value.tag() {
        Tag::UtcTime => value.decode_as::<UtcTime>().ok()?.to_unix_duration(),
        _ => value.decode_as::<GeneralizedTime>().ok()?.to_unix_duration(),
    };
    Some(WallTime(since_1970.as_secs() * 1_000_000))
}
