//! Logins to Google Cloud Storage and Azure Blob Storage, with the library reqsign.
//!
//! reqsign finds credentials, renews tokens and signs requests. `login_sources.rs` chooses where it
//! looks, and `login_variables.rs` checks its variables. This file gives it files, programs, HTTP
//! and ring's cryptography.

use std::{
    path::PathBuf,
    process::Stdio,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use hyper::http;
use reqsign_azure_storage as azure;
use reqsign_core::{
    CommandExecute, CommandOutput, Context, Error, FileRead, HttpSend, Result, Signer, StaticEnv,
    crypto::CryptoProvider, time::Timestamp,
};
use reqsign_google as google;
use ring::{digest, hmac, rand::SystemRandom, signature};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};

use super::{
    azure_key::sign_with_account_key,
    login_sources::{
        azure_sources, azure_sources_from_variables, describe_login_error, google_sources,
    },
    login_variables::{AZURE_FORMS, GOOGLE_FORMS, Variables, find_bad_variable},
    rest::{Connectors, read_whole_body},
};
use crate::config::BucketConfig;

/// The time for one request to a service that gives tokens, or one run of `gcloud` or `az`.
const LOGIN_STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// If a read-only client finds no credentials, it sends unsigned requests for this time before it
/// searches again. A search may take seconds.
const ANONYMOUS_PERIOD: Duration = Duration::from_secs(10 * 60);
/// How often a named file of credentials is read again, while there are requests.
const NAMED_FILE_READ_INTERVAL: Duration = Duration::from_secs(10);

const NAMED_FILE_ADVICE: &str = "check the bucket's file of credentials";
const GOOGLE_ADVICE: &str = "run `gcloud auth login`, or set GOOGLE_APPLICATION_CREDENTIALS";
const AZURE_ADVICE: &str = "run `az login`, or set AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN";

/// Signs requests to one store.
pub(super) struct Login {
    signer: Mutex<Arc<CloudSigner>>,
    named_file: Option<NamedFile>,
    /// Whether requests may go unsigned if there are no credentials: a public bucket needs none.
    may_be_anonymous: bool,
    state: Mutex<LoginState>,
}

/// Makes a login from the text of a file of credentials.
type LoginFromText = Box<dyn Fn(&str) -> Login + Send + Sync>;

/// A file of credentials whose changes a login follows (R244).
struct NamedFile {
    path: PathBuf,
    log_in: LoginFromText,
    read_at_and_text: tokio::sync::Mutex<(Instant, String)>,
}

enum CloudSigner {
    /// For an emulator.
    None,
    /// A variable has a bad value. Each request fails with this text.
    Refusing(String),
    Google(Signer<google::Credential>),
    Azure(Signer<azure::Credential>),
}

#[derive(Clone, Copy)]
enum LoginState {
    Untried,
    /// Credentials were found once. From then on, their lack is an error.
    SignedIn,
    AnonymousSince(Instant),
}

impl Login {
    fn new(signer: CloudSigner, may_be_anonymous: bool) -> Self {
        let (signer, state) = (Mutex::new(Arc::new(signer)), Mutex::new(LoginState::Untried));
        Self { signer, named_file: None, may_be_anonymous, state }
    }

    /// If `config` names a file of credentials, `log_in` replaces this login after each change.
    pub(super) fn following_named_file(
        self,
        path: Option<PathBuf>,
        log_in: impl Fn(&str) -> Self + Send + Sync + 'static,
    ) -> Self {
        let Some(path) = path else { return self };
        let read_at_and_text = tokio::sync::Mutex::new((Instant::now(), String::new()));
        let named_file = Some(NamedFile { path, log_in: Box::new(log_in), read_at_and_text });
        Self { named_file, ..self }
    }

    /// While the named file can't be read, the last signer stays.
    async fn current_signer(&self) -> Arc<CloudSigner> {
        if let Some(file) = &self.named_file
            && let Ok(mut last) = file.read_at_and_text.try_lock()
            && last.0.elapsed() >= NAMED_FILE_READ_INTERVAL
        {
            let text = super::read_secret_file(&file.path).await;
            last.0 = Instant::now();
            if let Ok(text) = text
                && text != last.1
            {
                let new = (file.log_in)(&text).signer.into_inner();
                *self.signer.lock().unwrap_or_else(PoisonError::into_inner) =
                    new.unwrap_or_else(PoisonError::into_inner);
                last.1 = text;
            }
        }
        Arc::clone(&self.signer.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn none() -> Self {
        Self::new(CloudSigner::None, true)
    }

    /// Uses the configuration's file of credentials, or that in GOOGLE_APPLICATION_CREDENTIALS.
    /// Without one, tries gcloud's application default credentials, the machine's or pod's
    /// identity, and gcloud's own account.
    pub(super) fn google(
        connectors: &Connectors,
        config: &BucketConfig,
        variables: Variables,
    ) -> Self {
        let named = config.credentials_file().map(|path| path.to_string_lossy().into_owned());
        if named.is_none()
            && let Some(why) = find_bad_variable(&variables, GOOGLE_FORMS)
        {
            return Self::new(CloudSigner::Refusing(why), false);
        }
        let path = named.or_else(|| variables.get("GOOGLE_APPLICATION_CREDENTIALS").cloned());
        let context = context(connectors, variables);
        // A chain would pass over a broken file, and use another identity.
        if let Some(path) = path {
            let log_in = move |_: &str| {
                let file = google::FileCredentialProvider::new(path.clone());
                let requests = google::RequestSigner::new("storage");
                Self::new(CloudSigner::Google(Signer::new(context.clone(), file, requests)), false)
            };
            return log_in("").following_named_file(config.credentials_file(), log_in);
        }
        let (chain, requests) = (google_sources(), google::RequestSigner::new("storage"));
        Self::new(CloudSigner::Google(Signer::new(context, chain, requests)), config.read_only)
    }

    /// Uses `fixed`, if given. Otherwise tries `az`, a service principal, the pod's workload
    /// identity, and the machine's managed identity. If `variables` are those of a named file, only
    /// the sources that they set up are tried (R244).
    pub(super) fn azure(
        connectors: &Connectors,
        fixed: Option<azure::StaticCredentialProvider>,
        variables: Variables,
        is_named_file: bool,
        is_read_only: bool,
    ) -> Self {
        if let Some(why) = find_bad_variable(&variables, AZURE_FORMS) {
            return Self::new(CloudSigner::Refusing(why), false);
        }
        let (context, requests) = (context(connectors, variables), azure::RequestSigner::new());
        let may_be_anonymous = is_read_only && fixed.is_none() && !is_named_file;
        let signer = match fixed {
            Some(fixed) => Signer::new(context, fixed, requests),
            None if is_named_file => Signer::new(context, azure_sources_from_variables(), requests),
            None => Signer::new(context, azure_sources(), requests),
        };
        Self::new(CloudSigner::Azure(signer), may_be_anonymous)
    }

    /// Adds the authorization to a request. The error's text says what to do.
    pub(super) async fn sign(
        &self,
        request: &mut http::request::Parts,
    ) -> std::result::Result<(), String> {
        let state = || self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(*state(), LoginState::AnonymousSince(at) if at.elapsed() < ANONYMOUS_PERIOD) {
            return Ok(());
        }
        let signer = self.current_signer().await;
        let (signed, advice) = match &*signer {
            CloudSigner::None => return Ok(()),
            CloudSigner::Refusing(why) => return Err(format!("no login: {why}")),
            CloudSigner::Google(signer) => (signer.sign(request, None).await, GOOGLE_ADVICE),
            CloudSigner::Azure(signer) => (sign_for_azure(signer, request).await, AZURE_ADVICE),
        };
        let advice = if self.named_file.is_some() { NAMED_FILE_ADVICE } else { advice };
        let mut state = state();
        *state = match (signed, *state) {
            (Ok(()), _) => LoginState::SignedIn,
            (Err(_), LoginState::Untried | LoginState::AnonymousSince(_))
                if self.may_be_anonymous =>
            {
                LoginState::AnonymousSince(Instant::now())
            }
            // The advice comes first, because a long text is cut.
            (Err(error), _) => {
                return Err(format!("no login ({advice}): {}", describe_login_error(&error)));
            }
        };
        Ok(())
    }

    /// The current credential, if this is a login to Azure and has one.
    pub(super) async fn azure_credential(&self) -> Option<azure::Credential> {
        let signer = self.current_signer().await;
        let CloudSigner::Azure(signer) = &*signer else { return None };
        signer.credential_for(None).await.ok()
    }
}

async fn sign_for_azure(
    signer: &Signer<azure::Credential>,
    request: &mut http::request::Parts,
) -> Result<()> {
    let credential = signer.credential_for(None).await?;
    let azure::Credential::SharedKey { account_name, account_key } = &credential else {
        return signer.sign_with_credential(request, &credential, None).await;
    };
    sign_with_account_key(request, account_name, account_key, &Timestamp::now().format_http_date())
}

fn context(connectors: &Connectors, variables: Variables) -> Context {
    Context::new()
        .with_env(StaticEnv { home_dir: variables.get("HOME").map(PathBuf::from), envs: variables })
        .with_file_read(ThisMachine)
        .with_command_execute(ThisMachine)
        .with_http_send(connectors.clone())
        .with_crypto(RingCrypto)
}

#[derive(Debug)]
struct ThisMachine;

impl FileRead for ThisMachine {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        let text = super::read_secret_file(path).await;
        text.map(String::into_bytes).map_err(|e| Error::config_invalid(format!("{path}: {e}")))
    }
}

impl CommandExecute for ThisMachine {
    async fn command_execute<'a>(
        &'a self,
        program: &'a str,
        arguments: &'a [&'a str],
    ) -> Result<CommandOutput> {
        let mut command = tokio::process::Command::new(program);
        let run = command.args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
        let output = tokio::time::timeout(LOGIN_STEP_TIMEOUT, run)
            .await
            .map_err(|_| Error::unexpected(format!("{program} doesn't end")))?
            .map_err(|e| Error::command_unavailable(format!("{program}: {e}")))?;
        let status = output.status.code().unwrap_or(-1);
        Ok(CommandOutput { status, stdout: output.stdout, stderr: output.stderr })
    }
}

impl HttpSend for Connectors {
    async fn http_send(&self, request: http::Request<Bytes>) -> Result<http::Response<Bytes>> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let exchange = async {
            let reply = self.call(request.map(Into::into)).await.map_err(|e| e.to_string())?;
            let (head, body) = reply.try_into_http1x().map_err(|e| e.to_string())?.into_parts();
            Ok(http::Response::from_parts(head, read_whole_body(body).await?))
        };
        let reply = tokio::time::timeout(LOGIN_STEP_TIMEOUT, exchange).await;
        reply
            .unwrap_or_else(|_| Err("no reply in time".to_owned()))
            .map_err(|why: String| Error::unexpected(format!("{host}: {why}")))
    }
}

/// The operations that logins need. reqsign has no provider on ring, which TLS uses already.
#[derive(Debug)]
pub(super) struct RingCrypto;

fn to_array<const N: usize>(bytes: impl AsRef<[u8]>) -> Result<[u8; N]> {
    bytes.as_ref().try_into().map_err(|_| Error::unexpected("a digest has the wrong length"))
}

impl CryptoProvider for RingCrypto {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        to_array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        to_array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }

    fn rsa_pkcs1v15_sha256_sign(&self, key_pem: &[u8], message: &[u8]) -> Result<Vec<u8>> {
        let key = match PrivateKeyDer::from_pem_slice(key_pem) {
            Ok(PrivateKeyDer::Pkcs8(der)) => {
                signature::RsaKeyPair::from_pkcs8(der.secret_pkcs8_der()).ok()
            }
            Ok(PrivateKeyDer::Pkcs1(der)) => {
                signature::RsaKeyPair::from_der(der.secret_pkcs1_der()).ok()
            }
            _ => None,
        };
        let key = key.ok_or_else(|| Error::credential_invalid("the private key is no RSA key"))?;
        let mut signed = vec![0; key.public().modulus_len()];
        key.sign(&signature::RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signed)
            .map_err(|_| Error::unexpected("RSA signing has failed"))?;
        Ok(signed)
    }

    fn fill_random(&self, bytes: &mut [u8]) -> Result<()> {
        getrandom::fill(bytes).map_err(|e| Error::unexpected(e.to_string()))
    }
}
