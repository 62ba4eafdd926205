//! The object envelope, archive locations and error texts. `tools/combctl/tests/offline/archive` tests the whole archive.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use bytes::Bytes;

use super::object::{self, Part, VERSION};
use super::store::{Store, failure};
use super::{Access, ArchiveError, Location};

fn encoded(version: u16) -> Vec<u8> {
    object::encode_as(version, "files/a", &Part { bytes: 7 }, vec!["bo".into(), "dy".into()]).concat()
}

fn decode(name: &str, object: &[u8]) -> Result<Bytes, ArchiveError> {
    object::decode::<Part>(name, &Bytes::copy_from_slice(object)).map(|(_, body)| body)
}

#[test]
fn an_object_detects_every_flipped_bit_truncation_and_a_wrong_name() {
    let object = encoded(VERSION);
    assert_eq!(decode("files/a", &[&object[..], &[0; 100]].concat()).unwrap(), "body");
    let is_corrupt = |name, object: &[u8]| matches!(decode(name, object), Err(ArchiveError::Corrupt { .. }));
    assert!(is_corrupt("files/b", &object));
    for bit in 0..object.len() * 8 {
        let mut flipped = object.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(is_corrupt("files/a", &flipped) && is_corrupt("files/a", &object[..bit / 8]), "bit {bit}");
    }
}

#[test]
fn a_newer_object_is_not_mistaken_for_a_corrupt_one() {
    assert!(matches!(decode("files/a", &encoded(VERSION + 1)), Err(ArchiveError::Newer { .. })));
}

fn locate(url: &str, access: &Access, variables: &[(&str, &str)]) -> Result<String, String> {
    let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let location = Location::with_variables(url, access, variables);
    location.map(|location| location.to_string()).map_err(|error| error.to_string())
}

const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")];

#[test]
fn urls_are_normalized_or_rejected_with_the_expected_form() {
    for (url, shown) in [
        ("s3://bucket/a/b/", "s3://bucket/a/b"),
        ("S3://bucket", "s3://bucket/"),
        ("/mnt/archive/", "/mnt/archive"),
        ("file:///mnt/my%20archive", "/mnt/my archive"),
    ] {
        assert_eq!(locate(url, &Access::default(), &KEYS).as_deref(), Ok(shown));
    }
    for (url, expected) in [
        ("s3:/bucket", "two slashes"),
        ("s3://", "bucket name"),
        ("s3://id:secret@bucket/a", "bucket name"),
        ("s3://bucket/a/../b", "plain path"),
        ("file://relative/path", "absolute path"),
        ("https://example.com/bucket", "endpoint"),
    ] {
        let error = locate(url, &Access::default(), &KEYS).unwrap_err();
        assert!(error.contains(expected) && !error.contains("secret@"), "{url}: {error}");
    }
    let access = Access { endpoint: Some("localhost:9000".into()), ..Access::default() };
    assert!(locate("s3://bucket", &access, &KEYS).unwrap_err().contains("must be a URL"));
}

/// Parsing a location creates no client, so nothing is contacted here.
#[test]
fn a_bucket_needs_keys_unless_instance_credentials_are_requested() {
    let opted_in = Access { instance_credentials: true, ..Access::default() };
    assert!(locate("s3://bucket", &opted_in, &[]).is_ok());
    let container = [("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/role")];
    for (access, variables) in
        [(Access::default(), &[][..]), (Access::default(), &container), (opted_in, &KEYS[..1])]
    {
        assert!(locate("s3://bucket", &access, variables).unwrap_err().contains("needs an access key id"));
    }
}

#[test]
fn an_error_document_is_reduced_to_its_code() {
    let body =
        "403 Forbidden: <Error><Code>SignatureDoesNotMatch</Code><Request>token=private</Request></Error>";
    let text = failure(std::io::Error::other(body)).to_string();
    assert_eq!(text, "cannot access the archive: 403 Forbidden: SignatureDoesNotMatch");
}

#[test]
fn a_directory_never_replaces_an_object() {
    let root = tempfile::tempdir().unwrap();
    let location = Location::new(root.path().to_str().unwrap(), &Access::default()).unwrap();
    let store = Store::begin(&location).unwrap();
    let large: Bytes = (0..1_500_000_u32).map(|number| (number % 251) as u8).collect();
    store.create("log/a", &[large.slice(..5), large.slice(5..)]).unwrap();
    assert!(matches!(store.create("log/a", &["other".into()]), Err(ArchiveError::Exists(_))));
    assert!(store.get("log/a").unwrap().starts_with(&large));
    assert!(store.list("tmp", None).next().is_none());
}
