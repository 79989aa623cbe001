//! The client's configuration: the addresses of the metadata servers, and the key or token.

use crate::{Error, ErrorKind, Result};
use ebb_client::{BufferScaleLimit, Credential, LocalCacheConfig};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::token::Token;
use ebb_values::{expand_home, read_small_file};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The cluster to connect to, and options of the client.
///
/// The constructors don't connect. They fail with [`ErrorKind::NoCluster`] if they find no server
/// address or no valid key or token.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) meta_addresses: Vec<String>,
    pub(crate) credential: Credential,
    pub(crate) session_label: String,
    pub(crate) call_timeout: Duration,
    pub(crate) local_cache: Option<LocalCacheConfig>,
    pub(crate) buffer_scale_limit: BufferScaleLimit,
}

/// The arguments of [`Config::find`]. Each field that is set overrides an environment variable.
#[derive(Clone, Default)]
pub struct ConfigOverrides {
    /// The metadata servers, as `host:port[,…]`. Overrides `EBB_CLUSTER`.
    pub cluster: Option<String>,
    /// The directory of a local cluster. Overrides `EBB_DIR`.
    pub directory: Option<PathBuf>,
    /// The text of a token. Overrides `EBB_TOKEN`.
    pub token: Option<String>,
    /// The path of a file with a token. Overrides `EBB_TOKEN_FILE`.
    pub token_file: Option<PathBuf>,
    /// The path of a file with the cluster key. Overrides `EBB_KEY_FILE`.
    pub key_file: Option<PathBuf>,
}

/// The secret of a [`Config`], as text. Keep it out of logs.
pub enum Secret {
    /// The cluster key, for [`Config::with_key`].
    Key(String),
    /// A token for [`Config::with_token`], and the path of the file that it was read from, if any.
    Token(String, Option<PathBuf>),
}

fn no_cluster_error(text: String) -> Error {
    Error::new(ErrorKind::NoCluster, text)
}

impl Config {
    /// Configures a client from the metadata servers' addresses, `host:port[,…]`, and a file with
    /// the cluster key.
    ///
    /// `ebb up` keeps the key in `~/.ebb/key` by default.
    pub fn new(servers: &str, key_file: impl AsRef<Path>) -> Result<Self> {
        let path = key_file.as_ref();
        let key = read_small_file(path);
        let key = key.map_err(|e| no_cluster_error(format!("key file {}: {e}", path.display())))?;
        Self::with_key(servers, &key)
    }

    /// Like [`Self::new`], with the key itself: 64 hexadecimal digits, as in the key file.
    pub fn with_key(servers: &str, key: &str) -> Result<Self> {
        let key = ClusterKey::from_hex(key)
            .map_err(|e| Error::invalid_credential(format!("the key: {e}")))?;
        Self::with_credential(servers, key.into())
    }

    /// Configures a client from the metadata servers' addresses, `host:port[,…]`, and a token from
    /// `ebb token create`.
    pub fn with_token(servers: &str, token: &str) -> Result<Self> {
        let token = Token::parse(token).map_err(|e| Error::invalid_credential(e.to_string()))?;
        Self::with_credential(servers, token.into())
    }

    /// Like [`Self::with_token`], but reads the token from a file. The file is read again for each
    /// new connection to a metadata server, so another program can renew the token.
    pub fn with_token_file(servers: &str, file: impl AsRef<Path>) -> Result<Self> {
        Self::with_credential(
            servers,
            Credential::from_token_file(file.as_ref()).map_err(Error::invalid_credential)?,
        )
    }

    fn with_credential(servers: &str, credential: Credential) -> Result<Self> {
        let servers = servers.split(',').map(str::trim).filter(|s| !s.is_empty());
        let servers: Vec<String> = servers.map(str::to_owned).collect();
        if servers.is_empty() {
            return Err(no_cluster_error("no metadata server: use host:port[,…]".into()));
        }
        let session_label = format!("library, pid {}", std::process::id());
        Ok(Self {
            meta_addresses: servers,
            credential,
            session_label,
            call_timeout: Duration::from_secs(60),
            local_cache: None,
            buffer_scale_limit: BufferScaleLimit::default(),
        })
    }

    /// Configures a client for the cluster that `ebb up --dir DIR` runs on this machine.
    pub fn of_directory(dir: impl AsRef<Path>) -> Result<Self> {
        Self::new(&Self::read_local_meta_addresses(dir.as_ref())?, dir.as_ref().join("key"))
    }

    fn read_local_meta_addresses(dir: &Path) -> Result<String> {
        let endpoints = dir.join("run/endpoints.json");
        let text = std::fs::read_to_string(&endpoints).map_err(|e| {
            let dir = dir.display();
            no_cluster_error(format!("no cluster runs in {dir} (`ebb up` starts one): {e}"))
        })?;
        let found: serde_json::Value = serde_json::from_str(&text)
            .map_err(|e| no_cluster_error(format!("{}: {e}", endpoints.display())))?;
        let servers = found["meta"].as_array().into_iter().flatten();
        let servers: Vec<&str> = servers.filter_map(|server| server.as_str()).collect();
        Ok(servers.join(","))
    }

    /// Finds the cluster from the same environment variables as the command `ebb`.
    ///
    /// - `EBB_CLUSTER`: the metadata servers, `host:port[,…]`. Without it, the cluster is the one
    ///   that runs in `EBB_DIR`.
    /// - `EBB_KEY_FILE`: the key file for `EBB_CLUSTER`, and ignored without that variable. The
    ///   default is `key` in `EBB_DIR`.
    /// - `EBB_TOKEN_FILE`, else `EBB_TOKEN`: a token, which is used in place of the key.
    /// - `EBB_DIR`: the directory of a local cluster. The default is `~/.ebb`.
    pub fn from_env() -> Result<Self> {
        Self::find(ConfigOverrides::default())
    }

    /// Finds the cluster like [`Self::from_env`], but the fields of `given` take precedence over
    /// the environment. A given directory overrides both `EBB_CLUSTER` and `EBB_DIR`. A given
    /// cluster overrides only `EBB_CLUSTER`: if no key file or token is set, the key is still read
    /// from the cluster directory. A given key or token overrides all keys and tokens of the
    /// environment. Each path may begin with `~`.
    pub fn find(given: ConfigOverrides) -> Result<Self> {
        let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let text = |name| set(name).map(|value| value.to_string_lossy().into_owned());
        let dir = || {
            let dir = given.directory.clone().or_else(|| set("EBB_DIR").map(PathBuf::from));
            let dir = dir.map(expand_home).or_else(|| Some(std::env::home_dir()?.join(".ebb")));
            dir.ok_or_else(|| no_cluster_error("no cluster directory: set EBB_DIR or HOME".into()))
        };
        let cluster = given.cluster.or(text("EBB_CLUSTER").filter(|_| given.directory.is_none()));
        let secrets = match (given.token_file, given.token, given.key_file) {
            (None, None, None) => (
                set("EBB_TOKEN_FILE").map(PathBuf::from),
                text("EBB_TOKEN"),
                set("EBB_KEY_FILE").filter(|_| cluster.is_some()).map(PathBuf::from),
            ),
            given => given,
        };
        let servers = cluster.map_or_else(|| Self::read_local_meta_addresses(&dir()?), Ok)?;
        match secrets {
            (Some(file), ..) => Self::with_token_file(&servers, expand_home(file)),
            (None, Some(token), _) => Self::with_token(&servers, &token),
            (None, None, Some(file)) => Self::new(&servers, expand_home(file)),
            (None, None, None) => Self::new(&servers, dir()?.join("key")),
        }
    }

    /// The metadata servers, as `host:port[,…]`.
    pub fn servers(&self) -> String {
        self.meta_addresses.join(",")
    }

    /// Returns the key or token, so that it can be passed to a worker process that must connect,
    /// too.
    pub fn secret(&self) -> Secret {
        match &self.credential {
            Credential::Token { token, file } => Secret::Token(token.to_text(), file.clone()),
            Credential::Key(key) | Credential::Pass { pass: key, .. } => Secret::Key(key.to_hex()),
        }
    }

    /// Sets the name under which `ebb status --verbose` shows this client.
    #[must_use]
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.session_label = label.into();
        self
    }

    /// Keeps clean file data in the directory `cache_dir` of this machine, up to `cache_size`
    /// bytes (default: 10 GiB). All clients and mounts of one user may share the directory.
    ///
    /// Fails if the path is relative, or the size is below 16 MiB. A directory that can't be used
    /// fails no call: [`crate::Client::local_cache_stats`] says what is wrong.
    pub fn local_cache(
        mut self,
        cache_dir: impl Into<PathBuf>,
        cache_size: Option<u64>,
    ) -> Result<Self> {
        self.local_cache = LocalCacheConfig::from_options(Some(cache_dir.into()), cache_size)
            .map_err(|why| Error::new(ErrorKind::Invalid, why))?;
        Ok(self)
    }

    /// Lets the client take up to `bytes` of memory, so that it has more data in flight to a large
    /// cluster. The default is 256 MiB, and more than 4 GiB changes nothing. The bytes that a call
    /// takes or returns come on top.
    ///
    /// Fails below 256 MiB.
    pub fn memory(mut self, bytes: u64) -> Result<Self> {
        self.buffer_scale_limit = BufferScaleLimit::of_memory_option(bytes)
            .map_err(|why| Error::new(ErrorKind::Invalid, why))?;
        Ok(self)
    }

    /// How long a call waits for servers before it fails. The default is 60 s, which covers a
    /// restart and the election of a leader. Waiting behind older calls that succeed doesn't count.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.call_timeout = timeout;
        self
    }
}
