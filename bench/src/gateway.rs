//! `ebb bench gateway`: GETs of warm objects from the gateway, and from other S3 servers in turns.
//!
//! An SDK takes more processor time for a small GET than a server does. So each request is signed
//! once, and sent again and again on a plain connection. The servers check the signature each time.

use crate::BenchError;
use crate::measure::{Latencies, Sample, histogram, together};
use crate::report::{Bar, Limit, Report, Row, ToReport, median};
use aws_sigv4::http_request::{
    PayloadChecksumKind, SignableBody, SignableRequest, SigningSettings, sign,
};
use ebb_bucket::{Bucket, BucketConfig, Metadata, WritePrecondition};
use serde::Serialize;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// The options of a measurement.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The gateway, and then the other servers. Each has an `http://` endpoint, and credentials.
    pub sides: Vec<BucketConfig>,
    /// Bytes of the objects, and the number of connections that read them.
    pub jobs: Vec<(u64, u32)>,
    /// Seconds of each measurement.
    pub seconds: u64,
    /// Number of runs. Results are their medians.
    pub runs: u32,
}

/// One job on one server: medians of all runs.
#[derive(Clone, Debug, Serialize)]
pub struct Record {
    /// "gateway", or the endpoint of another server.
    pub by: String,
    /// Bytes of an object.
    pub size: u64,
    /// Number of connections, each with one request in flight.
    pub connections: u32,
    /// GETs per second.
    pub per_s: f64,
    /// Median latency, µs.
    pub p50_us: f64,
    /// The gateway's rate divided by this server's: the median of the runs' ratios.
    pub ratio: f64,
    /// The limit of the ratio, for the first of the other servers.
    pub bar: Option<Bar>,
}

/// A job cycles through objects of this many bytes in total, but at least 2 objects, and at most
/// 64.
const JOB_BYTES: u64 = 64 << 20;

fn failed(why: impl std::fmt::Display) -> BenchError {
    BenchError::Program { program: "an S3 server", why: why.to_string() }
}

/// Runs the plan. `progress` gets a line for each step. The objects are removed afterwards.
/// `settle` waits until the cluster has stored its own.
pub async fn run(
    plan: &Plan,
    settle: impl AsyncFn() -> Result<(), String>,
    progress: impl Fn(&str),
) -> Result<Vec<Record>, BenchError> {
    let mut buckets = Vec::new();
    for side in &plan.sides {
        host_of(side)?;
        buckets.push(Bucket::connect(side.clone()).await);
    }
    let mut rows = Vec::new();
    for &(size, connections) in &plan.jobs {
        progress(&format!("{size} bytes, connections: {connections}"));
        // The other server may be the cluster's own, so each side has its own keys.
        let keys = |side: usize| {
            let count = (JOB_BYTES / size.max(1)).clamp(2, 64);
            (0..count).map(move |n| format!("ebb-bench-{}-{side}-{n}", std::process::id()))
        };
        let measure = async {
            let data = bytes::Bytes::from(vec![0x5a; size as usize]);
            for (side, bucket) in buckets.iter().enumerate() {
                for key in keys(side) {
                    bucket
                        .put(&key, data.clone(), &Metadata::new(), &WritePrecondition::None)
                        .await?;
                }
            }
            settle().await.map_err(failed)?;
            let mut samples = vec![Vec::new(); buckets.len()];
            for _ in 0..plan.runs {
                for (n, side) in plan.sides.iter().enumerate() {
                    let requests: Result<Arc<[_]>, _> =
                        keys(n).map(|key| request(side, &key)).collect();
                    let (requests, host) = (requests?, host_of(side)?);
                    let time = Duration::from_secs(plan.seconds);
                    let each = (0..connections as usize)
                        .map(|at| gets(host.to_owned(), Arc::clone(&requests), at, size, time));
                    samples[n].push(together(each).await?.0);
                }
            }
            Ok::<_, BenchError>(samples)
        };
        let samples = measure.await;
        for (side, bucket) in buckets.iter().enumerate() {
            for key in keys(side) {
                let deleted = bucket.delete(&key, None).await;
                if samples.is_ok() {
                    deleted?;
                }
            }
        }
        let samples = samples?;
        rows.extend((0..buckets.len()).map(|side| row(plan, &samples, side, size, connections)));
    }
    Ok(rows)
}

fn row(plan: &Plan, samples: &[Vec<Sample>], side: usize, size: u64, connections: u32) -> Record {
    let value = |f: fn(&Sample) -> f64| median(&Vec::from_iter(samples[side].iter().map(f)));
    let ratios = samples[0].iter().zip(&samples[side]).map(|(a, b)| a.per_s / b.per_s);
    let ratio = median(&Vec::from_iter(ratios));
    let limit = if size < 1 << 20 { 1.0 } else { 1.2 };
    let endpoint = plan.sides[side].endpoint.clone().filter(|_| side > 0);
    Record {
        by: endpoint.unwrap_or("gateway".into()),
        size,
        connections,
        per_s: value(|s| s.per_s),
        p50_us: value(|s| s.p50_us),
        ratio,
        bar: (side == 1 && connections > 1).then(|| Limit::at_least(limit).goal().judge(ratio)),
    }
}

fn host_of(side: &BucketConfig) -> Result<&str, BenchError> {
    let endpoint = side.endpoint.as_deref().unwrap_or_default();
    let host = endpoint.strip_prefix("http://").map(|host| host.trim_end_matches('/'));
    host.ok_or_else(|| BenchError::Plan(format!("{endpoint:?} is not http://HOST:PORT")))
}

/// A GET as it goes over the connection, with a signature of version 4.
fn request(side: &BucketConfig, key: &str) -> Result<String, BenchError> {
    let no_key = || BenchError::Plan("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into());
    let own = side.credentials.as_ref().ok_or_else(no_key)?;
    let (host, path) = (host_of(side)?, format!("/{}/{}{key}", side.bucket, side.key_prefix()));
    let identity =
        aws_credential_types::Credentials::new(&own.access_key, &own.secret_key, None, None, "")
            .into();
    let mut settings = SigningSettings::default();
    settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
    let parameters = aws_sigv4::sign::v4::SigningParams::builder()
        .identity(&identity)
        .region(side.region.as_deref().unwrap_or("us-east-1"))
        .name("s3")
        .time(SystemTime::now())
        .settings(settings);
    let (url, body) = (format!("http://{host}{path}"), SignableBody::Bytes(&[]));
    let get = SignableRequest::new("GET", url, std::iter::empty(), body).map_err(failed)?;
    let signed = sign(get, &parameters.build().map_err(failed)?.into()).map_err(failed)?;
    let headers = signed.output().headers().map(|(name, value)| format!("{name}: {value}\r\n"));
    Ok(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n{}\r\n", String::from_iter(headers)))
}

/// Sends the requests in turn, from `first` on, until `time` is over.
async fn gets(
    host: String,
    requests: Arc<[String]>,
    first: usize,
    size: u64,
    time: Duration,
) -> Result<Latencies, BenchError> {
    let stream = TcpStream::connect(&host).await.map_err(failed)?;
    let (mut stream, mut head) = (BufReader::with_capacity(256 << 10, stream), String::new());
    let (begun, mut latencies) = (Instant::now(), histogram());
    for request in requests.iter().cycle().skip(first) {
        let at = Instant::now();
        if at > begun + time {
            break;
        }
        stream.write_all(request.as_bytes()).await.map_err(failed)?;
        head.clear();
        while stream.read_line(&mut head).await.map_err(failed)? > 2 {}
        let has_all = head.to_ascii_lowercase().contains(&format!("content-length: {size}\r"));
        if !head.starts_with("HTTP/1.1 200") || !has_all {
            return Err(failed(format!("{host} replied {head:?}")));
        }
        let mut left = size as usize;
        while left > 0 {
            let got = stream.fill_buf().await.map_err(failed)?.len().min(left);
            if got == 0 {
                return Err(failed(format!("{host} ended a reply early")));
            }
            stream.consume(got);
            left -= got;
        }
        latencies.saturating_record(at.elapsed().as_nanos() as u64);
    }
    Ok(latencies)
}

impl ToReport for Vec<Record> {
    fn to_report(&self) -> Report {
        let row = |r: &Record| {
            Row::default()
                .text("call", format!("GET {}", ebb_cli::output::format_bytes(r.size)))
                .count("connections", r.connections)
                .text("by", &r.by)
                .number("/s", r.per_s)
                .number("MB/s", r.per_s * r.size as f64 / 1e6)
                .number("p50 µs", r.p50_us)
                .number("gateway/this", r.ratio)
                .limit("limit", r.bar.as_ref())
        };
        Report { rows: self.iter().map(row).collect(), ..Report::default() }
    }
}
