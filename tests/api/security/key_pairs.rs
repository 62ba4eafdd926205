//! Keys and certificates in the formats that OpenSSL writes. The RSA key is a fixture, because ring cannot generate one.

use p256::pkcs8::{DecodePrivateKey as _, PrivateKeyInfoRef};
use rcgen::{CertificateParams, DnType, KeyPair};

pub(super) fn block(label: &str, der: &[u8]) -> String {
    pem::encode(&pem::Pem::new(label, der)).replace('\r', "")
}

pub(super) fn rsa() -> KeyPair {
    KeyPair::from_pem(include_str!("../../fixtures/keys/test-only-rsa-2048.pem")).unwrap()
}

pub(super) fn ec() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

/// In PKCS#8 version 1, which omits the public key.
pub(super) fn ed25519() -> KeyPair {
    let header = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    let seed: [u8; 32] = ring::rand::generate(&ring::rand::SystemRandom::new()).unwrap().expose();
    KeyPair::from_pem(&block("PRIVATE KEY", &[&header[..], &seed[..]].concat())).unwrap()
}

/// An RSA key in PKCS#1, or a P-256 key in SEC1 after a block that names its curve. Ed25519 has only PKCS#8.
pub(super) fn traditional(key: &KeyPair) -> String {
    if key.is_compatible(&rcgen::PKCS_ED25519) {
        return key.serialize_pem();
    }
    if let Ok(key) = p256::SecretKey::from_pkcs8_der(key.serialized_der()) {
        let curve = block("EC PARAMETERS", b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07");
        return curve + &block("EC PRIVATE KEY", &key.to_sec1_der().unwrap());
    }
    block(
        "RSA PRIVATE KEY",
        PrivateKeyInfoRef::try_from(key.serialized_der()).unwrap().private_key.as_bytes(),
    )
}

/// A self-signed certificate for 127.0.0.1.
pub(super) fn certificate(key: &KeyPair, name: &str) -> String {
    let mut parameters = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.self_signed(key).unwrap().pem()
}
