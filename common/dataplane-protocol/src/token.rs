//! Tokens: what a user has in place of the cluster key (R115). No I/O.
//!
//! A token is a macaroon (Birgisson et al., NDSS 2014). Its *claims* are a user, a revocation
//! epoch, and caveats. The epoch is a per-user number that changes when the user's tokens are
//! revoked. The token's *secret* is the end of a chain of HMACs: the cluster key signs user and
//! epoch, and each MAC is the key for the next caveat. So a holder can add a caveat, and can't
//! remove one. Servers store no token: they compute the secret from the claims.
//! So to revoke one token, its first caveat is an id, which each token derived from it has, too.

use crate::auth::{ClusterKey, MAC_BYTES};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use sha2::{Digest, Sha256};

/// Maximum length of the text of a token's claims, in bytes. Chosen so that the claims fit into a
/// handshake and into an HTTP header.
pub const CLAIMS_BYTES_MAX: usize = 2048;
/// Maximum length of a user's name, in bytes.
pub const USER_NAME_BYTES_MAX: usize = 64;
/// The tokens of all pods on one machine have one id: this prefix, and the machine's name.
pub const MACHINE_ID_PREFIX: &str = "machine:";
/// Maximum length of a token's id, in bytes: `machine:` and the longest name of a Kubernetes node.
pub const TOKEN_ID_BYTES_MAX: usize = 261;
/// The prefix of a token's text, which names the format version.
const TOKEN_TEXT_PREFIX: &str = "ebb1.";
/// The prefix of an S3 access key that encodes a token's claims.
const ACCESS_KEY_PREFIX: &str = "EBB1";

/// The reason why a text is not a valid token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    /// The text doesn't have the form of a token.
    #[error("this is no token, or a part of it is missing: `ebb token create` prints one")]
    Form,
    /// The token has a restriction that this version of the program doesn't know, and so can't
    /// enforce.
    #[error("the token has a caveat that this version of ebb doesn't know")]
    UnknownCaveat,
    /// The token's claims are longer than [`CLAIMS_BYTES_MAX`].
    #[error("a token's user and caveats have {CLAIMS_BYTES_MAX} bytes at most")]
    TooLong,
}

/// Whether a user may have this name: 1 to [`USER_NAME_BYTES_MAX`] ASCII letters, digits, `.`, `_`,
/// `-` and `@`.
pub fn is_user_name(name: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"._-@".contains(&b);
    (1..=USER_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain)
}

/// Whether a token may have this id: 1 to [`TOKEN_ID_BYTES_MAX`] ASCII letters, digits, `.`, `-`
/// and `:`.
pub fn is_token_id(id: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b".-:".contains(&b);
    (1..=TOKEN_ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_plain)
}

/// Returns whether `path` is valid as the path of a volume. A valid path has no leading or trailing
/// slash, and no control character. Its components have 1 to 255 bytes, and are neither `.` nor
/// `..`.
pub fn is_volume_path(path: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.len() <= 255;
    path.split('/').all(is_name) && !path.contains(char::is_control)
}

/// A restriction of a token. If a token has several, all of them apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caveat {
    /// The token may use only the volumes with these paths ([`is_volume_path`]).
    Volumes(Vec<String>),
    /// The token may change nothing.
    ReadOnly,
    /// The token expires at this time, in seconds since 1970.
    Until(u64),
    /// The token ends when this id ([`is_token_id`]) is revoked. Only the first caveat can be an
    /// id.
    Id(String),
}

impl Caveat {
    fn to_text(&self) -> String {
        match self {
            Self::Volumes(paths) => format!("volumes {}", paths.join("\t")),
            Self::ReadOnly => "read-only".into(),
            Self::Until(seconds) => format!("until {seconds}"),
            Self::Id(id) => format!("id {id}"),
        }
    }

    fn parse(text: &str) -> Result<Self, BadToken> {
        match text.split_once(' ') {
            None if text == "read-only" => Ok(Self::ReadOnly),
            Some(("until", time)) => time.parse().map(Self::Until).map_err(|_| BadToken::Form),
            Some(("volumes", paths)) if paths.split('\t').all(is_volume_path) => {
                Ok(Self::Volumes(paths.split('\t').map(str::to_owned).collect()))
            }
            Some(("id", id)) if is_token_id(id) => Ok(Self::Id(id.to_owned())),
            Some(("volumes" | "id", _)) => Err(BadToken::Form),
            _ => Err(BadToken::UnknownCaveat),
        }
    }

    fn extend_mac_chain(&self, before: [u8; MAC_BYTES]) -> [u8; MAC_BYTES] {
        ClusterKey::new(before).sign(&[b"ebb-caveat", self.to_text().as_bytes()])
    }
}

/// The public part of a token: the user, the restrictions (caveats), and the number by which the
/// user's tokens can be revoked. Without the token's secret, claims prove nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// The user's name.
    pub user: String,
    /// The user's epoch when the token was made. Revoking the user's tokens begins a new epoch.
    pub revocation_epoch: u64,
    /// The token's restrictions, in the order in which they were added.
    pub caveats: Vec<Caveat>,
}

impl Claims {
    fn format_user_and_epoch(&self) -> String {
        format!("{} {}", self.user, self.revocation_epoch)
    }

    /// Formats the claims as text: one line for user and epoch, and one line for each caveat.
    pub fn to_text(&self) -> String {
        self.caveats.iter().fold(self.format_user_and_epoch(), |text, c| text + "\n" + &c.to_text())
    }

    /// Parses the result of [`Self::to_text`]. Any other spelling of the same claims is refused.
    pub fn parse(text: &str) -> Result<Self, BadToken> {
        if text.len() > CLAIMS_BYTES_MAX {
            return Err(BadToken::TooLong);
        }
        let mut lines = text.split('\n');
        let (user, epoch) = lines.next().and_then(|l| l.split_once(' ')).ok_or(BadToken::Form)?;
        let epoch = epoch.parse().map_err(|_| BadToken::Form)?;
        let caveats = lines.map(Caveat::parse).collect::<Result<_, _>>()?;
        let claims = Self { user: user.to_owned(), revocation_epoch: epoch, caveats };
        let has_late_id = claims.caveats.iter().skip(1).any(|c| matches!(c, Caveat::Id(_)));
        let is_valid = is_user_name(user) && !has_late_id && claims.to_text() == text;
        is_valid.then_some(claims).ok_or(BadToken::Form)
    }

    fn of_base64(text: &str) -> Result<Self, BadToken> {
        let bytes = BASE64.decode(text).map_err(|_| BadToken::Form)?;
        Self::parse(str::from_utf8(&bytes).map_err(|_| BadToken::Form)?)
    }

    /// Encodes the token's public part (user, revocation epoch and caveats) as an S3 access key id.
    /// The result has only letters, digits, `-` and `_`.
    pub fn access_key(&self) -> String {
        format!("{ACCESS_KEY_PREFIX}{}", BASE64.encode(self.to_text()))
    }

    /// Parses the claims from an S3 access key: the reverse of [`Self::access_key`].
    pub fn of_access_key(access_key: &str) -> Result<Self, BadToken> {
        Self::of_base64(access_key.strip_prefix(ACCESS_KEY_PREFIX).ok_or(BadToken::Form)?)
    }

    /// The secret that the holder of a token with these claims has.
    pub fn secret(&self, key: &ClusterKey) -> [u8; MAC_BYTES] {
        let first = key.sign(&[b"ebb-token", self.format_user_and_epoch().as_bytes()]);
        self.caveats.iter().fold(first, |mac, caveat| caveat.extend_mac_chain(mac))
    }

    /// When the token ends, in seconds since 1970; `u64::MAX`: never.
    pub fn expires_at_unix_s(&self) -> u64 {
        let end = |c: &Caveat| if let Caveat::Until(end) = c { *end } else { u64::MAX };
        self.caveats.iter().map(end).min().unwrap_or(u64::MAX)
    }

    /// Returns the id by which the token can be revoked, if it has one.
    pub fn id(&self) -> Option<&str> {
        if let Some(Caveat::Id(id)) = self.caveats.first() { Some(id) } else { None }
    }

    /// Returns an identity that a token shares with its renewals: a hash of the claims without
    /// their expiry time and their id (R117).
    pub fn token_identity_hash(&self) -> u128 {
        let mut lasting = self.clone();
        lasting.caveats.retain(|c| !matches!(c, Caveat::Until(_) | Caveat::Id(_)));
        let hash = Sha256::digest(lasting.to_text());
        hash.into_iter().take(16).fold(0, |sum, byte| sum << 8 | u128::from(byte))
    }
}

/// A user's credential.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    claims: Claims,
    secret: [u8; MAC_BYTES],
    server_public_key: [u8; 32],
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Token").field("claims", &self.claims).finish_non_exhaustive()
    }
}

impl Token {
    /// Creates a token without caveats. `server_public_key` is the key that the cluster's servers
    /// show in TLS.
    pub fn new(
        key: &ClusterKey,
        server_public_key: [u8; 32],
        user: &str,
        revocation_epoch: u64,
    ) -> Self {
        let claims = Claims { user: user.to_owned(), revocation_epoch, caveats: Vec::new() };
        Self { secret: claims.secret(key), claims, server_public_key }
    }

    /// Builds a token from its three fields, without verifying them. Used, for example, when the S3
    /// gateway returns these fields in its reply to a login.
    pub fn of_parts(claims: Claims, secret: [u8; MAC_BYTES], server_public_key: [u8; 32]) -> Self {
        Self { claims, secret, server_public_key }
    }

    /// Restricts the token by one more caveat. Any holder can do so, without a server.
    pub fn with_caveat(mut self, caveat: Caveat) -> Result<Self, BadToken> {
        self.secret = caveat.extend_mac_chain(self.secret);
        self.claims.caveats.push(caveat);
        // Refuse claims that don't survive formatting and parsing: a path with a line break would
        // be read as further caveats.
        (Claims::parse(&self.claims.to_text())? == self.claims)
            .then_some(self)
            .ok_or(BadToken::Form)
    }

    /// Returns the token's public part: the user, the caveats, and the number by which the user's
    /// tokens are revoked.
    pub fn claims(&self) -> &Claims {
        &self.claims
    }

    /// The token's secret. Written in hexadecimal digits, it is the S3 secret key.
    pub fn secret(&self) -> [u8; MAC_BYTES] {
        self.secret
    }

    /// Returns the public key with which the cluster's servers authenticate in TLS.
    pub fn server_public_key(&self) -> [u8; 32] {
        self.server_public_key
    }

    /// Formats the whole token, including its secret, as one word of letters, digits, `.`, `-` and
    /// `_`.
    pub fn to_text(&self) -> String {
        let keys = BASE64.encode([self.secret, self.server_public_key].concat());
        format!("{TOKEN_TEXT_PREFIX}{}.{keys}", BASE64.encode(self.claims.to_text()))
    }

    /// Parses a token: the reverse of [`Self::to_text`]. Ignores surrounding white space.
    pub fn parse(text: &str) -> Result<Self, BadToken> {
        let parts =
            text.trim().strip_prefix(TOKEN_TEXT_PREFIX).and_then(|rest| rest.split_once('.'));
        let (claims, keys) = parts.ok_or(BadToken::Form)?;
        let keys = BASE64.decode(keys).map_err(|_| BadToken::Form)?;
        let (&[secret, server_public_key], []) = keys.as_chunks() else {
            return Err(BadToken::Form);
        };
        Ok(Self { claims: Claims::of_base64(claims)?, secret, server_public_key })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn narrowed(key: &ClusterKey) -> Token {
        let volumes = Caveat::Volumes(vec!["teams/a b".into(), "ü".into()]);
        let caveats = [volumes, Caveat::Until(9), Caveat::ReadOnly, Caveat::Until(12)];
        let token = Token::new(key, [3; 32], "ada", 5);
        caveats.into_iter().try_fold(token, Token::with_caveat).expect("valid caveats")
    }

    #[test]
    fn a_holder_adds_caveats_and_removes_none() {
        let key = ClusterKey::new([7; 32]);
        let token = narrowed(&key);
        assert_eq!(Token::parse(&format!("{}\n", token.to_text())), Ok(token.clone()));
        assert_eq!(Claims::of_access_key(&token.claims.access_key()).as_ref(), Ok(&token.claims));
        assert_eq!(
            (token.claims.secret(&key), token.claims.expires_at_unix_s()),
            (token.secret, 9)
        );
        assert_ne!(token.claims.secret(&ClusterKey::new([8; 32])), token.secret);
        let changes: [fn(&mut Claims); 5] = [
            |c| drop(c.caveats.pop()),
            |c| drop(c.caveats.remove(0)),
            |c| c.caveats[1] = Caveat::Until(10),
            |c| c.revocation_epoch += 1,
            |c| c.user.push('m'),
        ];
        for change in changes {
            let mut claims = token.claims.clone();
            change(&mut claims);
            assert_ne!(claims.secret(&key), token.secret, "{claims:?}");
        }
    }

    #[test]
    fn only_the_end_and_the_id_leave_the_principal_as_it_is() {
        let token = Token::new(&ClusterKey::new([7; 32]), [3; 32], "ada", 5);
        let with =
            |caveat| token.clone().with_caveat(caveat).expect("valid").claims.token_identity_hash();
        assert_eq!(with(Caveat::Until(1)), token.claims.token_identity_hash());
        assert_eq!(with(Caveat::Id("a".into())), token.claims.token_identity_hash());
        assert_ne!(with(Caveat::ReadOnly), token.claims.token_identity_hash());
    }

    #[test]
    fn claims_that_are_unknown_or_ambiguous_are_refused() {
        assert_eq!(Claims::parse("ada 5\nonly mondays"), Err(BadToken::UnknownCaveat));
        assert_eq!(Claims::parse("ada 5\nid a:b\nread-only").expect("valid").id(), Some("a:b"));
        for text in ["ada 5\nid a\nid b", "ada 5\nread-only\nid a", "ada 5\nid ", "ada 5\nid a b"] {
            assert_eq!(Claims::parse(text), Err(BadToken::Form), "{text:?}");
        }
        for text in ["", "ada", "ada 05", "ada +5", "a/b 5", "ada 5\nvolumes a/../b", "ada 5\n"] {
            assert!(Claims::parse(text).is_err(), "{text:?}");
        }
        let token = Token::new(&ClusterKey::new([7; 32]), [3; 32], "ada", 5);
        for path in ["a\nread-only", "a\tb", "/a", &"a/".repeat(2000)] {
            assert!(
                token.clone().with_caveat(Caveat::Volumes(vec![path.into()])).is_err(),
                "{path:?}"
            );
        }
    }
}
