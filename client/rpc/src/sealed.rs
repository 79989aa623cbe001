//! Encrypts secrets that members of the cluster send each other (R82). After the handshake, frames
//! are neither encrypted nor authenticated. So a secret is sealed first, with AES-256-GCM and a key
//! that is derived from the cluster key only for this purpose.

use crate::handshake::random;
use ebb_dataplane_protocol::auth::ClusterKey;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// The purpose of a sealed message. The derived key depends on it, so a message can't be used for
/// another purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secret {
    /// The S3 configuration with its credentials, which a data node gets when it registers.
    BucketConfig,
}

impl Secret {
    fn key(self, cluster: &ClusterKey) -> LessSafeKey {
        let purpose: &[u8] = match self {
            Self::BucketConfig => b"bucket-config",
        };
        let derived = cluster.sign(&[b"ebb-seal", purpose]);
        let key = UnboundKey::new(&AES_256_GCM, &derived).expect("a MAC is as long as the key");
        LessSafeKey::new(key)
    }

    /// Returns nonce, ciphertext and tag. Fails only if the kernel returns no random bytes.
    pub fn seal(self, cluster: &ClusterKey, text: &str) -> std::io::Result<Vec<u8>> {
        let nonce: [u8; NONCE_LEN] = random()?;
        let mut body = text.as_bytes().to_vec();
        self.key(cluster)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut body)
            .map_err(|_| std::io::Error::other("a secret could not be sealed"))?;
        Ok([&nonce[..], &body].concat())
    }

    /// Returns the text. `None`: the message was changed, or has another purpose or key.
    pub fn open(self, cluster: &ClusterKey, sealed: &[u8]) -> Option<String> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut body = body.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let text = self.key(cluster).open_in_place(nonce, Aad::empty(), &mut body).ok()?;
        String::from_utf8(text.to_vec()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sealed_secret_opens_with_its_key_alone_and_only_unaltered() {
        let key = ClusterKey::new([7; 32]);
        let seal = || Secret::BucketConfig.seal(&key, "a secret key").expect("sealed");
        let open = |key: &ClusterKey, sealed: &[u8]| Secret::BucketConfig.open(key, sealed);
        let sealed = seal();
        assert_eq!(open(&key, &sealed).as_deref(), Some("a secret key"));
        assert!(!sealed.windows(6).any(|w| w == b"secret"));
        assert_ne!(sealed, seal(), "no nonce is used twice");
        assert_eq!(open(&ClusterKey::new([8; 32]), &sealed), None);
        assert_eq!(open(&key, &sealed[..5]), None);
        for i in 0..sealed.len() {
            let mut altered = sealed.clone();
            altered[i] ^= 1;
            assert_eq!(open(&key, &altered), None, "byte {i}");
        }
    }
}
