//! Checks a JSON Web Token (RFC 7519) that is signed with RS256 or ES256. No I/O.
//!
//! The keys come from the operator, never from the token: its `jku`, `jwk` and `x5c` headers are
//! ignored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::Value;

/// Number of seconds by which the clock of a JWT's issuer may be ahead of this machine's clock.
const CLOCK_SKEW_S_MAX: u64 = 60;

enum JwtPublicKey {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// An ECDSA public key on the curve P-256, as an uncompressed point.
    P256(Vec<u8>),
}

/// The public keys that verify the JWTs of one issuer.
#[derive(Default)]
pub(crate) struct IssuerKeys(Vec<JwtPublicKey>);

impl IssuerKeys {
    /// Parses a JSON Web Key Set (RFC 7517). Keeps only the RSA and P-256 keys that are meant for
    /// signing.
    pub(crate) fn from_jwks_json(text: &[u8]) -> Result<Self, String> {
        let set: Value = serde_json::from_slice(text).map_err(|e| e.to_string())?;
        let for_signing = |key: &&Value| key["use"].as_str().is_none_or(|to| to == "sig");
        let keys = set["keys"].as_array().into_iter().flatten().filter(for_signing);
        let keys = keys.filter_map(|key| {
            let bytes = |name: &str| BASE64.decode(key[name].as_str()?).ok();
            match (key["kty"].as_str()?, key["crv"].as_str()) {
                ("RSA", _) => Some(JwtPublicKey::Rsa(RsaPublicKeyComponents {
                    n: bytes("n")?,
                    e: bytes("e")?,
                })),
                ("EC", Some("P-256")) => {
                    Some(JwtPublicKey::P256([vec![4], bytes("x")?, bytes("y")?].concat()))
                }
                _ => None,
            }
        });
        let keys = Some(keys.collect::<Vec<_>>()).filter(|keys| !keys.is_empty());
        keys.map(Self).ok_or_else(|| "it is no JSON Web Key Set with a key of RSA or P-256".into())
    }
}

/// A parsed token whose signature is not verified yet.
pub(crate) struct Jwt<'a> {
    signed_text: &'a str,
    signature: Vec<u8>,
    header: Value,
    claims: Value,
}

impl<'a> Jwt<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self, &'static str> {
        let json = |part: &str| serde_json::from_slice(&BASE64.decode(part).ok()?).ok();
        let parsed = text.rsplit_once('.').and_then(|(signed_text, signature)| {
            let ((header, claims), signature) =
                (signed_text.split_once('.')?, BASE64.decode(signature).ok()?);
            Some(Self { signed_text, signature, header: json(header)?, claims: json(claims)? })
        });
        parsed.ok_or("this is no JSON Web Token")
    }

    /// The unverified `iss` claim. Use it only to find the issuer's keys.
    pub(crate) fn unverified_issuer(&self) -> &str {
        self.claims["iss"].as_str().unwrap_or_default()
    }

    /// Verifies signature, audience and validity period. Returns the subject, and the expiry in
    /// seconds since 1970.
    pub(crate) fn verify(
        &self,
        keys: &IssuerKeys,
        audience: &str,
        now_s: u64,
    ) -> Result<(String, u64), &'static str> {
        let (signed_text, signature) = (self.signed_text.as_bytes(), &self.signature);
        let has_signed = |key: &JwtPublicKey| match (self.header["alg"].as_str(), key) {
            (Some("RS256"), JwtPublicKey::Rsa(key)) => {
                key.verify(&RSA_PKCS1_2048_8192_SHA256, signed_text, signature).is_ok()
            }
            (Some("ES256"), JwtPublicKey::P256(point)) => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point)
                    .verify(signed_text, signature)
                    .is_ok()
            }
            _ => false,
        };
        if !self.header["crit"].is_null() || !keys.0.iter().any(has_signed) {
            return Err("no key of the issuer has signed it with RS256 or ES256");
        }
        let named = &self.claims["aud"];
        if named != audience
            && !named.as_array().is_some_and(|all| all.iter().any(|one| one == audience))
        {
            return Err("it is for another audience");
        }
        let time = |name: &str| self.claims[name].as_f64().map(|seconds| seconds as u64);
        if time("nbf").is_some_and(|begin| begin > now_s + CLOCK_SKEW_S_MAX) {
            return Err("it is not valid yet");
        }
        let end = time("exp").filter(|end| *end > now_s).ok_or("it has ended, or has no end")?;
        Ok((self.claims["sub"].as_str().ok_or("it has no subject")?.to_owned(), end))
    }
}
