//! `combctl token`: signs a token locally.

use std::path::PathBuf;
use std::time::Duration;

use comb_broker::auth::{Signer, read_credential};
use comb_broker::config::parse;
use comb_storage::io::Clock;
use serde_json::{Map, Value, json};

use crate::arguments;
use crate::failure::Failure;
use crate::output::Output;

pub(crate) const HELP: &str = "\
Without --secret-file or --key-file, the secret comes from COMB_AUTH_SECRET_FILE, COMB_AUTH_SECRET or JWT_SECRET.

Exit status: 0 success, 2 invalid key or claims.

Examples:
  combctl token --secret-file secret --subject shop --role write-only --queue 'orders.*' --expires 90d
  combctl token --key-file private.pem --subject alice --role admin --reconcile --owner payments";

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Who the token is for; recorded with messages and decisions.
    #[arg(long, visible_alias = "sub", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    subject: String,
    /// Role to grant; can be repeated.
    #[arg(long, required_unless_present = "claim", value_delimiter = ',', value_parser = ["admin", "read-write", "read-only", "write-only"])]
    role: Vec<String>,
    /// Restrict the token to queues that match; * matches any text. Can be repeated.
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    queue: Vec<String>,
    /// Allow deciding the outcome of operations and changing contracts.
    #[arg(long)]
    reconcile: bool,
    /// Act as this indeterminate.owner; can be repeated.
    #[arg(long, requires = "reconcile")]
    owner: Vec<String>,
    /// Lifetime, such as 15m, 12h or 90d, or "never".
    #[arg(long, default_value = "24h", value_parser = lifetime)]
    expires: Lifetime,
    /// The iss claim, for a daemon with auth.issuer.
    #[arg(long, env = "JWT_ISSUER")]
    issuer: Option<String>,
    /// The aud claim, for a daemon with auth.audience.
    #[arg(long, env = "JWT_AUDIENCE")]
    audience: Option<String>,
    /// Another claim, such as a renamed role; the value is JSON or text. Can be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = claim)]
    claim: Vec<(String, Value)>,
    /// File with the shared secret.
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), conflicts_with = "key_file")]
    secret_file: Option<PathBuf>,
    /// RSA, P-256 or Ed25519 private key in PEM format.
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    key_file: Option<PathBuf>,
    /// Signature algorithm [default: HS256, RS256, ES256 or EdDSA, depending on the key].
    #[arg(long)]
    algorithm: Option<String>,
    /// Id of the key in the daemon's JWKS.
    #[arg(long)]
    kid: Option<String>,
}

/// Seconds, or unlimited.
#[derive(Clone, Debug)]
struct Lifetime(Option<u64>);

/// A queue's name can contain commas and spaces, so a pattern is never split or trimmed.
fn pattern(text: &str) -> Result<String, &'static str> {
    if text.contains(',') || text.trim() != text {
        crate::output::warn(&format!(
            "--queue {text:?} is one pattern, including its commas and spaces; for several patterns, repeat --queue"
        ));
    }
    if text.is_empty() { Err("the value must not be empty") } else { Ok(text.to_owned()) }
}

fn lifetime(text: &str) -> Result<Lifetime, &'static str> {
    match parse::duration_in(text, Duration::from_secs(1)) {
        Ok(seconds @ 1..) => Ok(Lifetime(Some(seconds))),
        _ if text.eq_ignore_ascii_case("never") => Ok(Lifetime(None)),
        _ => Err("expected a positive duration such as 12h, or \"never\""),
    }
}

fn claim(text: &str) -> Result<(String, Value), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| value.into())))
}

pub(crate) fn run(arguments: &Arguments, output: &Output) -> Result<bool, Failure> {
    let claims = arguments.claims(Clock::system().wall_us() / 1_000_000);
    let token = arguments.sign(&claims).map_err(|error| Failure::Plain(error.to_string()))?;
    output.print(&json!({"token": token, "claims": claims}), &format!("{token}\n"))?;
    Ok(true)
}

impl Arguments {
    fn claims(&self, now: u64) -> Value {
        let list = |values: &[String]| json!((!values.is_empty()).then_some(values));
        let standard = [
            ("sub", json!(self.subject)),
            ("roles", list(&self.role)),
            ("queues", list(&self.queue)),
            ("reconcile", json!(self.reconcile.then_some(true))),
            ("owners", list(&self.owner)),
            ("iss", json!(self.issuer)),
            ("aud", json!(self.audience)),
            ("iat", json!(now)),
            ("exp", json!(self.expires.0.map(|seconds| now.saturating_add(seconds)))),
        ];
        let given = standard
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(name, value)| (name.to_owned(), value));
        self.claim.iter().cloned().chain(given).collect::<Map<_, _>>().into()
    }

    fn sign(&self, claims: &Value) -> Result<String, Box<dyn std::error::Error>> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let secret_file =
            self.secret_file.clone().or_else(|| variable("COMB_AUTH_SECRET_FILE").map(PathBuf::from));
        let mut signer = match (&self.key_file, secret_file) {
            (Some(path), _) => Signer::from_pem(&read_credential(path)?)
                .map_err(|error| format!("{}: {error}", path.display()))?,
            (None, Some(path)) => Signer::from_secret(&read_credential(path)?)?,
            (None, None) => {
                let secret = variable("COMB_AUTH_SECRET").or_else(|| variable("JWT_SECRET"));
                Signer::from_secret(
                    &secret.ok_or("no signing key; pass --secret-file or --key-file, or set JWT_SECRET")?,
                )?
            }
        };
        if let Some(name) = &self.algorithm {
            signer = signer.with_algorithm(name)?;
        }
        if let Some(id) = &self.kid {
            signer = signer.with_key_id(id);
        }
        Ok(signer.sign(claims)?)
    }
}
