//! What each request passes on its way to the driver and back: the check that its key is of this
//! bucket (R238), the driver's creation, and the circuit breaker.

use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{BucketId, bucket_key::split_key};
use tokio::sync::OnceCell;

use super::{Bucket, policy::BucketPolicy};
use crate::{
    HttpClient,
    config::StoreKind,
    driver::{
        Driver,
        azure::AzureDriver,
        bounds::{Bounded, within_bounds},
        google::GoogleDriver,
        s3::S3Driver,
    },
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::Transport,
    types::{ListPage, ListRequest},
};

/// The access key of a driver that has no login, but must sign its requests. It is valid base64, as
/// Azure's keys are.
const PLACEHOLDER_KEY: &str = "none";

/// A driver that is made at its first use, because that reads files.
pub(super) struct LazyDriver {
    driver: OnceCell<Box<dyn Driver>>,
    pub(super) http_client: Option<HttpClient>,
    /// If set, each request fails with this text.
    refusal: Option<String>,
    /// Set when the driver of an added bucket has seen whether the bucket has versions.
    has_looked_for_versions: OnceCell<()>,
    pub(super) policy: BucketPolicy,
}

impl LazyDriver {
    pub(super) fn new(http_client: Option<HttpClient>, refusal: Option<String>) -> Self {
        Self {
            driver: OnceCell::new(),
            http_client,
            refusal,
            has_looked_for_versions: OnceCell::new(),
            policy: BucketPolicy::default(),
        }
    }

    /// Returns the driver, if a request has made it.
    pub(super) fn get(&self) -> Option<&dyn Driver> {
        self.driver.get().map(|driver| &**driver)
    }

    async fn connect(&self, transport: &Transport) -> Result<Box<dyn Driver>, (ErrorKind, String)> {
        if let Some(why) = &self.refusal {
            return Err((ErrorKind::Invalid, why.clone()));
        }
        let (mut config, http_client) = (transport.config().clone(), self.http_client.clone());
        if http_client.is_some() && config.credentials.is_none() {
            config = config.with_credentials(PLACEHOLDER_KEY, PLACEHOLDER_KEY);
        }
        // Without the file, a driver must not fall back to this server's own identity (R244).
        let credentials = match config.credentials_file() {
            // An empty text keeps a driver from reading the environment.
            _ if http_client.is_some() => Some(String::new()),
            None => None,
            Some(path) => Some(crate::driver::read_secret_file(&path).await.map_err(|e| {
                let advice = "each metadata server and data node needs this file";
                (ErrorKind::Credentials, format!("{}: {e}; {advice}", path.display()))
            })?),
        };
        let config = &config;
        Ok(match config.store {
            StoreKind::S3 => Box::new(S3Driver::connect(config, http_client, transport).await?),
            StoreKind::Google => Box::new(GoogleDriver::new(config, http_client)),
            StoreKind::Azure => {
                Box::new(AzureDriver::new(config, http_client, credentials.as_deref()))
            }
        })
    }
}

impl Bucket {
    /// Returns the driver for a request, and the key that the object has in this bucket.
    pub(super) async fn route<'a>(
        &self,
        op: Operation,
        key: &'a str,
    ) -> Result<(&dyn Driver, &'a str), S3Error> {
        let (lazy, key) = (&self.inner.driver, self.object_key(op, key)?);
        if let Some(driver) = lazy.get() {
            return Ok((driver, key));
        }
        match lazy.driver.get_or_try_init(|| Box::pin(lazy.connect(&self.transport))).await {
            Ok(driver) => Ok((&**driver, key)),
            Err((kind, why)) => self.record_outcome(Err(S3Error::new(kind, op, key, why))),
        }
    }

    /// Removes the key root, and fails if it is another bucket's.
    pub(super) fn object_key<'a>(&self, op: Operation, key: &'a str) -> Result<&'a str, S3Error> {
        match split_key(key) {
            (bucket, key) if bucket == self.inner.id => Ok(key),
            (_, key) => Err(S3Error::new(ErrorKind::Invalid, op, key, "it is in another bucket")),
        }
    }

    /// Tells the circuit breaker how a request has ended. An added bucket's error gets its URL.
    pub(super) fn record_outcome<T>(&self, mut result: Result<T, S3Error>) -> Result<T, S3Error> {
        if let Err(error) = &mut result
            && self.inner.id != BucketId::FIRST
        {
            error.message += &format!(" (in {})", self.config().url());
        }
        self.transport.record_outcome(result.as_ref().err());
        result
    }

    /// Like [`Self::record_outcome`], after a check of the reply's bounds (R259).
    pub(super) fn accept_reply<T: Bounded>(
        &self,
        op: Operation,
        key: &str,
        reply: Result<T, S3Error>,
    ) -> Result<T, S3Error> {
        self.record_outcome(within_bounds(op, key, reply))
    }

    /// Fails if the store never takes an object at `key` (R258). Sends no request, and knows
    /// nothing before the bucket's first one. The key's length is for the caller to check.
    pub fn check_new_key(&self, key: &str) -> Result<(), S3Error> {
        let (op, transport) = (Operation::Put, &self.transport);
        let key = self.object_key(op, key)?;
        match self.inner.driver.get() {
            Some(driver) if transport.prefixed_key(op, key).is_ok() => {
                driver.check_new_key(transport, key)
            }
            _ => Ok(()),
        }
    }

    /// Lists one page of keys, in byte order on most servers (SeaweedFS sorts by the names between
    /// the slashes). The page is empty only if the listing has no more keys.
    ///
    /// The key root is removed from the request, and added to the reply.
    #[boxed]
    pub async fn list(&self, request: &ListRequest) -> Result<ListPage, S3Error> {
        let (driver, prefix) = self.route(Operation::List, &request.prefix).await?;
        // The first bucket's client has been probed by now, but another client probes an added one.
        if self.inner.id != BucketId::FIRST {
            let once = &self.inner.driver.has_looked_for_versions;
            if let Err(error) =
                once.get_or_try_init(|| driver.look_for_versions(&self.transport)).await
            {
                return self.record_outcome(Err(error));
            }
        }
        let root = self.inner.id.key_root();
        let start_after = match request.start_after.as_deref() {
            None => None,
            Some(key) => match key.strip_prefix(&root) {
                Some(key) => Some(key.to_owned()).filter(|key| !key.is_empty()),
                None if key < root.as_str() => None,
                None => return Ok(ListPage::default()),
            },
        };
        let request = ListRequest { prefix: prefix.to_owned(), start_after, ..request.clone() };
        let page = crate::driver::pages::list_until_entry(driver, &self.transport, &request).await;
        let mut page = self.record_outcome(page)?;
        let keys = page.objects.iter_mut().map(|object| &mut object.key).chain(&mut page.prefixes);
        for key in keys {
            key.insert_str(0, &root);
        }
        Ok(page)
    }
}
