//! Sends each request to the bucket's present [`Location`], and corrects that when the store
//! refuses it. The transport then repeats the request. As in the AWS CLI, the store's word counts
//! for more than a setting.

use std::sync::Arc;

use aws_sdk_s3::{
    config::{
        ConfigBag, Intercept, RuntimeComponents,
        endpoint::{DefaultResolver, EndpointFuture, Params, ResolveEndpoint},
    },
    error::BoxError,
};
use aws_smithy_runtime_api::client::{
    interceptors::{context::FinalizerInterceptorContextRef, dyn_dispatch_hint},
    orchestrator::HttpResponse,
};

use crate::transport::{Location, SharedLocation, classify::region_in_refusal};

/// The error codes of CoreWeave, Alibaba and Tencent for a request in path style.
const PATH_STYLE_REFUSALS: [&str; 3] =
    [">PathStyleRequestNotAllowed<", ">SecondLevelDomainForbidden<", ">PathStyleDomainForbidden<"];
/// The other style would only hide these errors.
const KEY_REFUSALS: [&str; 3] =
    [">InvalidAccessKeyId<", ">SignatureDoesNotMatch<", ">ExpiredToken<"];

#[derive(Clone, Debug)]
pub(super) struct Locator {
    location: SharedLocation,
    /// Whether each failure tries the other style, until a request succeeds. A server that has no
    /// names for its buckets can't say so: the name doesn't resolve, or the reply makes no sense.
    is_style_a_guess: bool,
    rules: Arc<DefaultResolver>,
}

impl Locator {
    pub(super) fn new(location: SharedLocation, is_style_a_guess: bool) -> Self {
        Self { location, is_style_a_guess, rules: Arc::default() }
    }

    /// Returns whether the failed request's `reply` has changed `location`.
    fn correct(&self, location: &mut Location, reply: Option<&HttpResponse>) -> bool {
        if let Some(region) = reply.and_then(region_in_refusal)
            && location.region.as_deref() != Some(region)
        {
            tracing::info!(region, "the store has named the bucket's region");
            location.region = Some(region.to_owned());
            return true;
        }
        let body = String::from_utf8_lossy(reply.and_then(|r| r.body().bytes()).unwrap_or(&[]));
        let has_code = |codes: &[&str]| codes.iter().any(|code| body.contains(code));
        let path_style = if has_code(&PATH_STYLE_REFUSALS) {
            false
        } else if self.is_style_a_guess && !location.is_confirmed && !has_code(&KEY_REFUSALS) {
            location.path_style == Some(false)
        } else {
            return false;
        };
        location.path_style.replace(path_style) != Some(path_style)
    }
}

impl ResolveEndpoint for Locator {
    fn resolve_endpoint<'a>(&'a self, params: &'a Params) -> EndpointFuture<'a> {
        let is_arn = params.bucket().is_some_and(|bucket| bucket.starts_with("arn:"));
        let location = self.location.lock();
        let path_style = location.path_style.unwrap_or(params.endpoint().is_some()) && !is_arn;
        // The other parameters are for kinds of buckets and endpoints that no setting can choose.
        let params = Params::builder()
            .set_bucket(params.bucket().map(str::to_owned))
            .set_endpoint(params.endpoint().map(|url| url.trim().to_owned()))
            // These choose among the hosts of AWS.
            .set_use_fips(params.use_fips().filter(|_| params.endpoint().is_none()))
            .set_use_dual_stack(params.use_dual_stack().filter(|_| params.endpoint().is_none()))
            .set_region(location.region.clone())
            .force_path_style(path_style)
            .build();
        let resolve =
            async move { ResolveEndpoint::resolve_endpoint(&*self.rules, &params?).await };
        EndpointFuture::new(resolve)
    }
}

#[dyn_dispatch_hint]
impl Intercept for Locator {
    fn name(&self) -> &'static str {
        "ebb-locator"
    }

    fn read_after_execution(
        &self,
        context: &FinalizerInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let location = &mut *self.location.lock();
        if let Some(Ok(_)) = context.output_or_error() {
            location.is_confirmed = true;
        } else if self.correct(location, context.response()) {
            location.correction_count += 1;
        }
        Ok(())
    }
}
