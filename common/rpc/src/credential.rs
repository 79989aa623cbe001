//! The secrets with which a caller can authenticate (R115, R117). Servers and operators have the
//! cluster key. A user shows a token to metadata servers, and a per-session secret to data nodes.

use ebb_dataplane_protocol::UserId;
use ebb_dataplane_protocol::auth::{AuthProof, ClusterKey};
use ebb_dataplane_protocol::token::Token;
use std::path::{Path, PathBuf};

/// The secret with which a caller authenticates. Each variant also yields the servers' public TLS
/// key, by which the caller recognises a genuine server.
#[derive(Clone, Debug)]
pub enum Credential {
    /// The cluster key, which servers and operators have.
    Key(ClusterKey),
    /// A user's token, which metadata servers accept.
    Token {
        /// The token as it was last read.
        token: Token,
        /// The file that the token was read from. Another program may write a renewed token to that
        /// file.
        file: Option<PathBuf>,
    },
    /// A per-session secret for connections to data nodes. A client with a user's token shows this
    /// secret to data nodes, instead of the token.
    Pass {
        /// The session's user.
        user: UserId,
        /// The secret that the metadata server issued for the session. The client proves to data
        /// nodes that it has this secret. It is not the cluster key: the type `ClusterKey` is used
        /// only to compute the HMAC.
        pass: ClusterKey,
        /// The public TLS key that all servers of the cluster share. The client uses it to verify
        /// the data node.
        server: [u8; 32],
    },
}

impl From<ClusterKey> for Credential {
    fn from(key: ClusterKey) -> Self {
        Self::Key(key)
    }
}

impl From<Token> for Credential {
    fn from(token: Token) -> Self {
        Self::Token { token, file: None }
    }
}

/// Reads the cluster key from a file. The error doesn't name the file.
pub fn read_key_file(file: &Path) -> Result<ClusterKey, String> {
    let text = ebb_values::read_small_file(file).map_err(|e| e.to_string())?;
    ClusterKey::from_hex(&text).map_err(|e| e.to_string())
}

fn read_token_file(file: &Path) -> Result<Token, String> {
    // A token that was passed as the file name must not appear in the error.
    if file.to_str().is_some_and(|name| Token::parse(name).is_ok()) {
        return Err("a token was given in place of a token file: put it into EBB_TOKEN".into());
    }
    let text = crate::host::current().read_text_file(file).map_err(|e| e.to_string());
    let token = text.and_then(|text| Token::parse(&text).map_err(|e| e.to_string()));
    token.map_err(|why| format!("token file {}: {why}", file.display()))
}

impl Credential {
    /// Reads a token from a file. The file is read again for each new connection, so a client keeps
    /// working if another program renews the token. The error names the file.
    pub fn from_token_file(file: &Path) -> Result<Self, String> {
        let token = read_token_file(file)?;
        Ok(Self::Token { token, file: std::path::absolute(file).ok() })
    }

    /// Returns the token, or `None` for the other kinds of credential.
    pub fn token(&self) -> Option<&Token> {
        match self {
            Self::Token { token, .. } => Some(token),
            Self::Key(_) | Self::Pass { .. } => None,
        }
    }

    /// Returns this credential with the token read again from its file. The result is unchanged if
    /// the token has no file, or if the file can't be read.
    #[must_use]
    pub fn with_token_reloaded_from_file(&self) -> Self {
        match self {
            Self::Token { file: Some(file), .. } if let Ok(token) = read_token_file(file) => {
                Self::Token { token, file: Some(file.clone()) }
            }
            _ => self.clone(),
        }
    }

    /// Returns the credential to use with data nodes. A caller with a token gets a credential made
    /// from `session_secret`. Any other credential is returned unchanged.
    #[must_use]
    pub fn for_data_nodes(&self, user: UserId, session_secret: [u8; 32]) -> Self {
        match self.token() {
            Some(token) => Self::Pass {
                user,
                pass: ClusterKey::new(session_secret),
                server: token.server_public_key(),
            },
            None => self.clone(),
        }
    }

    pub(crate) fn server_public_key(&self) -> [u8; 32] {
        match self {
            Self::Key(key) => crate::tls::public_key(key),
            Self::Token { token, .. } => token.server_public_key(),
            Self::Pass { server, .. } => *server,
        }
    }

    pub(crate) fn auth_proof_for_tls_channel(&self, binding: &[u8; 32]) -> AuthProof {
        match self {
            Self::Key(key) => AuthProof::Key(AuthProof::mac_of_tls_channel_binding(key, binding)),
            Self::Token { token, .. } => {
                let secret = ClusterKey::new(token.secret());
                AuthProof::Token(
                    token.claims().to_text(),
                    AuthProof::mac_of_tls_channel_binding(&secret, binding),
                )
            }
            Self::Pass { user, pass, .. } => {
                AuthProof::Pass(*user, AuthProof::mac_of_tls_channel_binding(pass, binding))
            }
        }
    }
}
